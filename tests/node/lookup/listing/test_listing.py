"""Listing the entries of a cluster, on virtual time."""

from __future__ import annotations

import asyncio
import itertools
import math
import random
from hashlib import sha256
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from edgecache.node.lookup.listing import windows
from edgecache.node.lookup.listing.cluster_lister import MEMBER_TIMEOUT_S, PAGE_S
from edgecache.node.lookup.listing.local_lister import BATCH_SIZE
from edgecache.protocol import messages
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, SearchableKey
from edgecache.protocol.label_records import pack_record
from edgecache.protocol.labels import ImageLabel, LabelQuery
from edgecache.protocol.listing import POSITION_END, Cursor, Rows, position_of, unpack_rows
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import in_virtual_time
from msgspec.structs import replace

from tests.cluster import LocalCluster
from tests.fakes import FakeTier
from tests.node.tiers.disk.test_disk_store import open_store
from tests.seeds import soaked

ENCODERS = EncoderIdentity.declared("mine", "1"), EncoderIdentity.declared("yours", "1")
LISTING_IDS = itertools.count(100)


def payload(number, encoder=ENCODERS[0], kind=SearchableKey, value=1.0):
    # Invented digests that share a long prefix must still spread over the pages.
    return payloads.encode(np.full((1, 4), value, np.float32), kind(number.to_bytes(32, "big"), encoder), exact=True)


def bare_cluster(size, **options):
    return Cluster(size, encoder=lambda index: None, **options)


async def list_pages(nodes, limit=1000, where=None, bytes_max=math.inf, prefixes=()):
    """Return all pages, asking the `nodes` in turn."""
    pages, cursor = [], Cursor(next(LISTING_IDS))
    while cursor is not None:
        lister = nodes[len(pages) % len(nodes)].lister
        pages.append(await lister.list_page(ENCODERS, cursor, limit, where, bytes_max, prefixes=prefixes))
        cursor = pages[-1].cursor and Cursor.parse(pages[-1].cursor.format())
    return pages


def keys_of(pages):
    return sorted(entry.key.packed for page in pages for entry in page.entries)


@pytest.mark.parametrize("seed", [0, 1, 3, 4, 5, *soaked([2])])  # Seed 2 draws the same sizes as seed 1.
@in_virtual_time
async def test_each_entry_is_listed_once_however_it_is_spread(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(windows, "WINDOW_KEYS", rng.choice([16, 100, 10_000]))
    async with bare_cluster(4, disk=lambda index: FakeTier()) as cluster:
        expected, hidden, limit = [], 0, rng.choice([1, 7, 64, 1000])
        for number in range(300):
            entry = payload(number, rng.choice(ENCODERS), rng.choice([SearchableKey] * 4 + [FeatureKey]))
            for node in rng.choices(cluster.nodes, weights=[20, 5, 1, 0], k=rng.randint(1, 3)):
                node.store.put(entry)
                if rng.random() < 0.5:
                    node.store.memory.remove(entry.key.packed)
            expected += [entry.key.packed] * entry.is_searchable
            hidden += not entry.is_searchable
        pages = await list_pages(cluster.nodes, limit)
        assert keys_of(pages) == sorted(expected)
        assert sum(page.unlisted for page in pages) == hidden
        assert max(len(page.entries) for page in pages) <= limit
        assert not any(page.unanswered for page in pages)


@in_virtual_time
async def test_entries_that_stay_are_listed_once_while_others_come_and_go(monkeypatch):
    monkeypatch.setattr(windows, "WINDOW_KEYS", 32)
    async with bare_cluster(3) as cluster:
        node, listed, cursor, number = cluster.nodes[0], [], Cursor(1), 1000
        stable = [(await node.writes.put(payload(number))).payload.key.packed for number in range(100)]
        while cursor is not None:
            page = await node.lister.list_page(ENCODERS, cursor, 10)
            listed, cursor, number = listed + keys_of([page]), page.cursor, number + 1
            await node.writes.put(payload(number))
            await node.writes.delete([payload(number - 1).key.packed])
        assert len(listed) == len(set(listed))
        assert set(stable) <= set(listed)
        assert payload(number).key.packed in keys_of(await list_pages([node]))


@in_virtual_time
async def test_a_hung_member_is_named_and_delays_only_one_page():
    async with bare_cluster(3) as cluster:
        stored = [(await cluster.nodes[0].writes.put(payload(number))).payload.key.packed for number in range(200)]
        cluster.network.freeze("n1")
        started = asyncio.get_running_loop().time()
        pages = await list_pages(cluster.nodes[2:], limit=10)
        assert asyncio.get_running_loop().time() - started < MEMBER_TIMEOUT_S + PAGE_S
        assert keys_of(pages) == sorted(stored)
        assert all(page.unanswered.keys() == {cluster.nodes[1].id} for page in pages)
        cluster.network.thaw("n1")


@in_virtual_time
async def test_labels_join_their_features_across_members_and_filter_them():
    async with bare_cluster(3) as cluster:
        door, yard = ImageLabel("", "door", 100, 110), ImageLabel("", "yard", 200, 200)
        for number, labels in enumerate([[door, yard], [yard], [ImageLabel("a.jpg")], []]):
            cluster.nodes[1].store.put(payload(number))
            cluster.nodes[2].store.put(pack_record(payload(number), labels))
        cluster.nodes[2].store.put(pack_record(payload(9), [door]))  # Its features were evicted.
        cluster.nodes[1].store.put(payload(10, kind=FeatureKey))

        async def select(where):
            (page,) = await list_pages(cluster.nodes[:1], where=where)
            return {entry.key.digest[-1]: entry.labels for entry in page.entries}, page.unlisted

        assert await select(None) == ({0: [door, yard], 1: [yard], 2: [ImageLabel("a.jpg")], 3: []}, 1)
        assert await select(LabelQuery("door")) == ({0: [door]}, 0)
        assert await select(LabelQuery(since=150)) == ({0: [yard], 1: [yard]}, 0)


@in_virtual_time
async def test_a_member_that_missed_a_write_contributes_neither_old_features_nor_old_labels():
    async with bare_cluster(2) as cluster:
        node, behind = cluster.nodes
        for number in (0, 1):
            behind.store.put(payload(number))
            behind.store.put(pack_record(payload(number), [ImageLabel("old.jpg")]))
        behind.local_writer.apply_put = behind.local_writer.apply = lambda *_, **__: messages.Applied(0, 0)
        await node.writes.delete([payload(0).key.packed])
        await node.writes.put(payload(1, value=2))
        assert payload(0).key.packed in behind.store
        (page,) = await list_pages([node])
        assert [(entry.key.digest[-1], entry.labels) for entry in page.entries] == [(1, [])]
        assert [each.array()[0, 0] for each in await node.lister.read(page)] == [2]


@in_virtual_time
async def test_reading_a_page_caches_nothing_and_falls_back_to_another_holder():
    async with bare_cluster(3, disk=lambda index: FakeTier()) as cluster:
        node, *holders = cluster.nodes
        for holder in holders:
            for number in range(20):
                holder.store.put(payload(number))
                holder.store.memory.remove(payload(number).key.packed)
        holders[0].store.put(payload(20))
        pages = await list_pages([node], bytes_max=5 * payload(0).nbytes)
        assert max(len(page.entries) for page in pages) <= 5
        cluster.network.freeze("n1")
        found = [entry for page in pages for entry in await node.lister.read(page)]
        assert sorted(entry.key.digest[-1] for entry in found) == list(range(20))
        assert [set(page.unanswered) for page in pages if page.unanswered] == [{holders[0].id}]
        assert (len(node.store.keys()), len(holders[1].store.memory)) == (0, 0)
        cluster.network.thaw("n1")


@in_virtual_time
async def test_hidden_digests_never_leave_their_node():
    async with bare_cluster(1) as cluster:
        secret = sha256(b"salted").digest()
        cluster.nodes[0].store.put(payloads.encode(np.ones((1, 4), "f4"), FeatureKey(secret, ENCODERS[0])))
        request = messages.ListEntries(1, ENCODERS[0].digest, 0, POSITION_END, 10, 1000)
        (row,) = (await cluster.nodes[0].lister.local.list_rows(request)).features
        assert row.digest == b""


@in_virtual_time
async def test_ten_times_as_many_listings_as_windows_all_finish():
    async with bare_cluster(2) as cluster:
        for number in range(30):
            cluster.nodes[1].store.put(payload(number))
        results = await asyncio.gather(*(list_pages(cluster.nodes, 10) for _ in range(10 * windows.WINDOWS_MAX)))
        assert [len(keys_of(pages)) for pages in results] == [30] * len(results)
        held = cluster.nodes[1].lister.local._windows._windows
        assert len(held) == windows.WINDOWS_MAX
        await asyncio.sleep(windows.IDLE_S + 1)
        assert not held


@pytest.mark.parametrize("ignores_prefixes", [False, True])
@in_virtual_time
async def test_prefixes_select_entries_in_one_pass_before_any_is_read(ignores_prefixes):
    async with bare_cluster(2, disk=lambda index: FakeTier()) as cluster:
        node, peer = cluster.nodes
        entries = [payload(number << 224, ENCODERS[number % 2]) for number in range(100)]
        for entry in [*entries, hidden := payload(100 << 224, kind=FeatureKey)]:
            peer.store.put(entry)
        for entry in entries[50:]:
            peer.store.memory.remove(entry.key.packed)
        node.store.put(pack_record(entries[70], [ImageLabel("a.jpg")]))
        peer.store.read_many = reads = Mock(wraps=peer.store.read_many)
        peer.store.memory.keys = passes = Mock(wraps=peer.store.memory.keys)
        if ignores_prefixes:  # As release 0.2.0 does.
            list_rows = peer.lister.local.list_rows
            peer.lister.local.list_rows = lambda request: list_rows(replace(request, prefixes=()))
        wanted = [entries[number].key for number in (99, 3, 70)]
        prefixes = tuple(key.digest[:4] for key in [*wanted, hidden.key])
        pages = await list_pages([node], limit=2, prefixes=prefixes)
        assert keys_of(pages) == sorted(key.packed for key in wanted)
        assert [label.name for page in pages for entry in page.entries for label in entry.labels] == ["a.jpg"]
        assert not any(page.unlisted for page in pages)
        if not ignores_prefixes:
            assert {key[:4] for call in reads.call_args_list for key in call.args[0]} == set(prefixes)
            assert passes.call_count == 1


@in_virtual_time
async def test_a_prefix_that_every_digest_has_is_listed_in_bounded_windows(monkeypatch):
    monkeypatch.setattr(windows, "WINDOW_KEYS", 16)
    async with bare_cluster(1, disk=lambda index: FakeTier()) as cluster:
        await cluster.nodes[0].store.disk_gate.wait_until_readable(None)
        for number in range(200):
            cluster.nodes[0].store.put(payload(number, ENCODERS[number % 2]))
        assert [key[31] for key in keys_of(await list_pages(cluster.nodes, prefixes=(bytes(4),)))] == list(range(200))
        (window,) = cluster.nodes[0].lister.local._windows._windows.values()
        assert len(window.scan.result().digests) <= 32


@pytest.mark.parametrize("batches_before", range(4))
@in_virtual_time
async def test_a_prefix_finds_an_entry_that_reaches_the_disk_during_the_scan(batches_before):
    disk = await open_store(MemoryDirectory())
    disk.put(payload(1).key.packed, payload(1).data)
    await disk.flush()
    disk.put(payload(2).key.packed, payload(2).data)
    scan = windows.KeyWindows(Mock(memory=Mock(keys=list), disk=Mock(tier=disk)))._find_prefixes((bytes(4),))
    batches = list(itertools.islice(scan, batches_before))
    await disk.flush()
    assert {digest[-1] for batch in [*batches, *scan] for digest in batch} == {1, 2}
    await disk.close()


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


@pytest.mark.parametrize("blob", [b"", b"\x93\x01\x02\x03", b"\x93\xff\x90\x90"])
def test_malformed_rows_are_a_protocol_error(blob):
    with pytest.raises(RemoteProtocolError):
        unpack_rows(blob)


@pytest.mark.parametrize("response", [None, Rows(0, [], [])])
@in_virtual_time
async def test_member_without_rows_for_the_range_is_named_and_not_asked_again(response):
    async with LocalCluster() as cluster:
        node, peer = await cluster.start_many(2)
        node.store.put(payload(1))
        node.peers.list_entries = AsyncMock(return_value=response)
        page = await node.lister.list_page(ENCODERS, Cursor(1, min(each.digest for each in ENCODERS), 1), 10)
        assert (len(page.entries), page.unanswered) == (1, {peer.id: peer.name})
        assert node.peers.list_entries.await_count == 1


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
