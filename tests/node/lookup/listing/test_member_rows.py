"""Which rows a member contributes to a listing, when it stops early, and how the responses are combined."""

import asyncio
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from edgecache.node.lookup.listing import local_lister, windows
from edgecache.node.lookup.listing.cluster_lister import _advance
from edgecache.node.lookup.listing.local_lister import BATCH_SIZE
from edgecache.node.lookup.listing.merging import ListedEntry, MergedRange
from edgecache.protocol import messages
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import UNNAMED, EncoderIdentity, FeatureKey
from edgecache.protocol.label_records import pack_record
from edgecache.protocol.labels import ImageLabel
from edgecache.protocol.listing import POSITION_END, Cursor, Rows
from edgecache.simulations.consistency.numbered import numbered_key
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.fakes import FakeTier
from tests.spies import watch

from .test_listing import ENCODERS, bare_cluster, keys_of, list_pages, payload

MINE, LABELS = ENCODERS[0], [ImageLabel("a.jpg")]


def request(listing=1, encoder=MINE, **options):
    return messages.ListEntries(listing, encoder.digest, 0, POSITION_END, 1000, 1000, **options)


def numbers(rows):
    return sorted(row.digest[-1] for row in rows)


@pytest.mark.parametrize(
    ("within_s", "read_s", "old_features", "old_labels"),
    [(5, 0, [1, 2], [1, 2]), (15, 0, [1], [2]), (15, 3, [1], [2]), (25, 0, [], [])],
)
@in_virtual_time
async def test_features_and_labels_are_old_if_they_were_stored_before_the_period(
    within_s, read_s, old_features, old_labels
):
    async def read_slowly(*arguments):
        return await asyncio.sleep(read_s, await read_many(*arguments))

    async with bare_cluster(1) as cluster:
        (node,) = cluster.nodes
        await asyncio.sleep(100)
        for features, labeled in (1, 2), (2, 1):
            node.store.put(payload(features))
            node.store.put(pack_record(payload(labeled), LABELS))
            await asyncio.sleep(10)
        read_many, node.store.read_many = node.store.read_many, read_slowly
        rows = await node.lister.local.list_rows(request(added_within_s=within_s))
        assert numbers(row for row in rows.features if row.is_old) == old_features
        assert numbers(row for row in rows.labels if row.is_old) == old_labels


@in_virtual_time
async def test_members_are_told_the_age_of_the_period_rather_than_its_start():
    async with LocalCluster() as cluster:
        node, _ = await cluster.start_many(2)
        node.peers.list_entries = asked = AsyncMock(return_value=Rows(POSITION_END, [], []))
        for offset_s in -60, 60:
            await node.lister.list_page([MINE], Cursor(1), 10, added_since=node.validity.retention.wall() + offset_s)
        assert [call.args[1].added_within_s for call in asked.call_args_list] == [pytest.approx(60, abs=1), 0]


@in_virtual_time
async def test_write_after_an_export_has_a_later_stamp_even_if_this_clock_is_slow():
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None)
        await node.lister.local.list_rows(request(exported=(exported := node.writes.clock() + 10**7)))
        assert node.writes.clock() >= exported


@in_virtual_time
async def test_member_without_entries_responds_without_scanning(monkeypatch):
    scans = watch(monkeypatch, windows.KeyWindows, "select")
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None)
        assert await node.lister.local.list_rows(request()) == Rows(POSITION_END, [], [])
        assert not scans.called


@in_virtual_time
async def test_disk_that_opens_in_time_is_listed():
    async with LocalCluster() as cluster:
        node = await cluster.start(disk=FakeTier())
        node.store.put(payload(1))
        node.store.disk_gate.start_opening()
        asyncio.get_running_loop().call_later(0.5, node.store.disk_gate.open)
        assert numbers((await node.lister.local.list_rows(request())).features) == [1]


@pytest.mark.parametrize("problem", ["damaged", "superseded", "expired"])
@in_virtual_time
async def test_entry_that_cannot_be_served_is_left_out(problem):
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None, disk=(disk := FakeTier()))
        bad = payload(2).with_entry_version(payloads.EntryVersion(0, 1000))
        for entry in payload(1), bad:
            node.store.put(entry)
        if problem == "damaged":
            node.store.memory.remove(bad.key.packed)
            disk.entries[bad.key.packed] = bytes(bad.nbytes)
        elif problem == "superseded":
            node.order.record([(bad.key.packed, node.writes.clock(), 1)])
        else:
            node.validity.retention.may_serve = lambda created_s: created_s != 1000
        assert numbers((await node.lister.local.list_rows(request())).features) == [1]


@in_virtual_time
async def test_record_of_a_stream_is_not_listed_but_other_scalars_are():
    unnamed = EncoderIdentity.declared(UNNAMED, "1")
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None)
        for number, note in enumerate([{}, {"0" * 64 + " door": "1"}]):
            key = FeatureKey(bytes([number]) * 32, unnamed)
            node.store.put(payloads.encode(np.ones((1, 1), np.float32), key, note=note))
        assert len((await node.lister.local.list_rows(request(encoder=unnamed))).features) == 1


@pytest.mark.parametrize(("label_bytes_max", "listed"), [(100, BATCH_SIZE), (10_000, BATCH_SIZE + 1)])
@in_virtual_time
async def test_response_ends_after_the_batch_whose_labels_exceed_the_limit(monkeypatch, label_bytes_max, listed):
    monkeypatch.setattr(local_lister, "LABEL_BYTES_MAX", label_bytes_max)
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None)
        for number in range(BATCH_SIZE + 1):
            node.store.put(pack_record(payload(number), LABELS))
        assert len((await node.lister.local.list_rows(request())).labels) == listed


@in_virtual_time
async def test_long_read_lets_other_requests_run_between_its_batches():
    async with LocalCluster() as cluster:
        node, turns = await cluster.start(encoder=None), 0
        reading = asyncio.ensure_future(node.lister.local.read([payload(1).key.packed] * 10 * BATCH_SIZE))
        while not reading.done():
            turns += await asyncio.sleep(0, 1)
        assert turns >= 10


@in_virtual_time
async def test_member_that_cannot_open_all_its_storage_is_named():
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        node.peers.list_entries = AsyncMock(return_value=Rows(POSITION_END, [], [], is_partial=True))
        assert (await node.lister.list_page([MINE], Cursor(1), 10)).unanswered == {peer.id: peer.name}


@in_virtual_time
async def test_member_that_is_known_to_be_unlistable_is_named_without_being_asked():
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        node.reachability.unlistable, node.peers.list_entries = lambda: {peer.id: peer.name}, AsyncMock()
        assert (await node.lister.list_page([MINE], Cursor(1), 10)).unanswered == {peer.id: peer.name}
        assert not node.peers.list_entries.called


@in_virtual_time
async def test_page_is_read_with_its_labels_and_from_as_many_holders_as_it_takes():
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        for entry in payload(1), payload(2), (record := pack_record(payload(2), LABELS)):
            peer.store.put(entry)
        node.store.put(payload(1))
        (page,) = await list_pages([node])
        node.store.remove(payload(1).key.packed)
        assert [entry.key.packed for entry in await node.lister.read(page)][2:] == [record.key.packed]
        assert keys_of([page]) == [payload(1).key.packed, payload(2).key.packed]


def test_next_span_is_expected_to_fill_a_page():
    merged = MergedRange(
        [ListedEntry(0, numbered_key(0), stamp=0, size_bytes=1, is_query=False, holders=[])] * 5, 0, 1100
    )
    assert _advance(Cursor(1, start=1000), merged, 10, 1000) == Cursor(1, start=1100, span=200)


class Windows:
    """Key windows over one key, whose scans take `batches` turns of the event loop."""

    def __init__(self, batches=1):
        self.scanned = 0
        self._batches = batches
        self.store = Mock(count_of=lambda encoder: encoder == MINE.digest, scan_keys=Mock(side_effect=self._scan))
        self.windows = windows.KeyWindows(self.store)

    def _scan(self, encoder):
        for _ in range(self._batches):
            self.scanned += 1
            yield [payload(1).key.packed]


@in_virtual_time
async def test_window_of_the_longest_idle_listing_makes_room(monkeypatch):
    monkeypatch.setattr(windows, "WINDOWS_MAX", 2)
    harness = Windows()
    for listing in 1, 2, 1, 3, 1:
        assert (await harness.windows.select(request(listing), 1))[1] == POSITION_END
    assert harness.store.scan_keys.call_count == 3


@in_virtual_time
async def test_listing_that_gets_no_window_waits_instead_of_spinning(monkeypatch):
    monkeypatch.setattr(windows, "WINDOWS_MAX", 0)
    started = asyncio.get_running_loop().time()
    assert await Windows().windows.select(request(), 1) == ([], 0)
    assert asyncio.get_running_loop().time() - started == pytest.approx(1)


@pytest.mark.parametrize("ending", ["replaced", "closed"])
@in_virtual_time
async def test_scan_stops_when_its_window_is_dropped(ending):
    harness = Windows(batches=100)
    selecting = asyncio.ensure_future(harness.windows.select(request(), 1))
    for _ in range(5):
        await asyncio.sleep(0)
    if ending == "closed":
        await harness.windows.close()
        assert asyncio.all_tasks() <= {asyncio.current_task(), selecting}
        assert not harness.windows._windows
    else:
        harness.store.count_of = lambda encoder: 0
        await harness.windows.select(request(encoder=ENCODERS[1]), 1)
    assert await selecting == ([], 0)
    assert 0 < harness.scanned < 10
