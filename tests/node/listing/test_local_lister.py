"""Which rows a member contributes to a listing, and when it stops early."""

import asyncio
from hashlib import sha256

import numpy as np
import pytest
from edgecache.node.listing import local_lister, windows
from edgecache.node.listing.local_lister import BATCH_SIZE
from edgecache.protocol import messages
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import UNNAMED, EncoderIdentity, FeatureKey, SearchableKey
from edgecache.protocol.label_records import pack_record
from edgecache.protocol.listing import POSITION_END, Rows, position_of
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.fakes import FakeTier
from tests.node.tiers.disk.helpers import open_store
from tests.spies import watch

from .helpers import ENCODERS, LABELS, bare_cluster, list_pages, payload, request


@in_virtual_time
async def test_hidden_digests_never_leave_their_node():
    async with bare_cluster(1) as cluster:
        secret = sha256(b"salted").digest()
        cluster.nodes[0].store.put(payloads.encode(np.ones((1, 4), "f4"), FeatureKey(secret, ENCODERS[0])))
        request = messages.ListEntries(1, ENCODERS[0].digest, 0, POSITION_END, 10, 1000)
        (row,) = (await cluster.nodes[0].lister.local.list_rows(request)).features
        assert row.digest == b""


async def test_a_listing_reads_only_headers_from_disk():
    disk = await open_store(MemoryDirectory())
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None, disk=disk)
        values = np.random.default_rng(0).standard_normal((64, 64), np.float32)
        entries = [payloads.encode(values, SearchableKey(bytes([number]) * 32, ENCODERS[0])) for number in range(100)]
        for entry in entries:
            node.store.put(entry)
            node.store.memory.remove(entry.key.packed)
        await node.store.flush()
        before = disk.stats.read_bytes
        pages = await list_pages([node])
        assert [entry.size_bytes for page in pages for entry in page.entries] == [entries[0].nbytes] * 100
        assert disk.stats.read_bytes - before == 100 * payloads.SUMMARY_BYTES
        found = [entry for page in pages for entry in await node.lister.read(page)]
        assert {bytes(entry.data) for entry in found} == {bytes(each.data) for each in entries}


@pytest.mark.parametrize("added_within_s", [None, 10.0])
@in_virtual_time
async def test_disk_that_does_not_open_in_time_yields_no_rows(added_within_s):
    async with LocalCluster() as cluster:
        node = await cluster.start(disk=FakeTier())
        node.store.disk_gate.start_opening()
        request = messages.ListEntries(1, ENCODERS[0].digest, 0, POSITION_END, 10, 1000, added_within_s)
        assert await node.lister.local.list_rows(request) is None


@in_virtual_time
async def test_slow_member_responds_with_its_first_batch_once_its_time_is_up():
    async def read_slowly(*arguments):
        return await asyncio.sleep(2, await read_many(*arguments))

    async with LocalCluster() as cluster:
        node = await cluster.start()
        for number in range(BATCH_SIZE + 1):
            node.store.put(payload(number))
        read_many, node.store.read_many = node.store.read_many, read_slowly
        rows = await node.lister.local.list_rows(messages.ListEntries(1, ENCODERS[0].digest, 0, POSITION_END, 99, 1000))
        assert len(rows.features) == BATCH_SIZE
        assert rows.end == max(position_of(payload(number).key.digest) for number in range(BATCH_SIZE + 1))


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
            node.validity.age_limit.may_serve = lambda created_s: created_s != 1000
        assert numbers((await node.lister.local.list_rows(request())).features) == [1]


@in_virtual_time
async def test_export_deletes_a_torn_record_whose_header_is_intact():
    directory = MemoryDirectory()
    async with LocalCluster() as cluster:
        node = await cluster.start(encoder=None, disk=await open_store(directory))
        intact, torn = payload(1), payload(2, value=7.0)
        for entry in intact, torn:
            node.store.put(entry)
            assert await node.store.disk.tier.flush(entry.key.packed)
            node.store.memory.remove(entry.key.packed)
        segment = directory.open("segment-00000000").content
        segment[segment.index(bytes(torn.buffer)) + torn.nbytes - 1] ^= 1

        assert numbers((await node.lister.local.list_rows(request())).features) == [1, 2]
        found = await node.lister.local.read([intact.key.packed, torn.key.packed])
        assert [entry.key for entry in found] == [intact.key]
        assert torn.key.packed not in node.store, "it no longer counts as a replica"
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
