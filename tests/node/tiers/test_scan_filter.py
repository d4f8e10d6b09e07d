"""A scan stays out of a full memory, whoever reads it and wherever its entries come from."""

import asyncio
import random
from contextlib import asynccontextmanager

import pytest
from edgecache.node.lookup.query import FeatureQuery
from edgecache.node.lookup.results import LookupScope
from edgecache.node.tiers.scan_filter import TRACKED_KEYS_MAX, ScanFilter
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.fakes import FakeTier
from tests.node.lookup.helpers import PAYLOAD, key_of
from tests.spies import watch

from .helpers import payload

ENTRIES = 800
COLD = [PAYLOAD.with_key(key_of(b"%d" % image)) for image in range(24)]


def count_admitted(scan_filter, numbers, entries=ENTRIES):
    return sum(scan_filter.admit(b"%d" % number, entries) for number in numbers)


def test_shuffled_epochs_admit_few_entries():
    scan_filter = ScanFilter()
    for seed in range(3):
        assert count_admitted(scan_filter, random.Random(seed).sample(range(4000), 4000)) < 400


def test_first_hits_are_admitted_only_while_some_are_soon_repeated():
    scan_filter = ScanFilter()
    assert count_admitted(scan_filter, [0, 0]) == 1
    for start in range(1, 1000, 50):
        assert count_admitted(scan_filter, range(start, start + 50)) == 50
        scan_filter.record_memory_hits([b"hot", b"%d" % start])
    assert count_admitted(scan_filter, range(2000, 6000)) == ENTRIES / 8


@pytest.mark.parametrize(("entries", "tracked"), [(ENTRIES, ENTRIES), (10**6, TRACKED_KEYS_MAX)])
def test_second_hit_is_admitted_during_a_scan_until_the_first_is_forgotten(entries, tracked):
    scan_filter = ScanFilter()
    assert count_admitted(scan_filter, range(tracked + 1), entries) == 0
    assert [count_admitted(scan_filter, [number], entries) for number in (0, 2)] == [0, 1]


@asynccontextmanager
async def start_full_nodes(*, is_page_cached=False, reader_has_disk=True):
    """Start two nodes with full memories. Only the disk of the first has the `COLD` entries."""
    async with LocalCluster() as cluster:
        holder = await cluster.start(disk=(disk := FakeTier()), memory_bytes=1 << 16)
        reader = await cluster.add_peer(holder, disk=FakeTier() if reader_has_disk else None, memory_bytes=1 << 16)
        for node in holder, reader:
            while node.store.memory.utilization < 0.9:
                node.store.memory.put(payload(1000 + len(node.store.memory)))
        disk.entries.update({entry.key.packed: bytes(entry.data) for entry in COLD})
        if is_page_cached:
            disk.get_nowait = disk.entries.get
        yield holder, reader


async def read_singly(node, entries):
    for entry in entries:
        assert (await node.reads.get(entry.key.digest, FeatureQuery(), "loader")).found.payload.data == entry.data


async def read_batch(node, entries):
    result = await node.reads.get_many([entry.key.digest for entry in entries], FeatureQuery(), "loader")
    assert [result.found[entry.key.digest].payload.data for entry in entries] == [entry.data for entry in entries]


def list_in_memory(node):
    return [entry for entry in COLD if entry.key.packed in node.store.memory]


@pytest.mark.parametrize("is_page_cached", [False, True])
@pytest.mark.parametrize("is_from_peer", [False, True])
@pytest.mark.parametrize("read", [read_singly, read_batch])
@in_virtual_time
async def test_scan_evicts_nothing_and_a_popular_entry_gets_in(read, is_from_peer, is_page_cached):
    async with start_full_nodes(is_page_cached=is_page_cached) as nodes:
        node = nodes[is_from_peer]
        await read(node, COLD)
        assert [(list_in_memory(each), each.store.memory.evictions) for each in nodes] == [([], 0)] * 2
        assert all(node.store.is_on_disk(entry.key.packed) for entry in COLD)
        await read(node, COLD[:2])
        assert list_in_memory(node) == COLD[:2]


@in_virtual_time
async def test_node_without_a_disk_keeps_its_only_copy():
    async with start_full_nodes(reader_has_disk=False) as (_, reader):
        await read_batch(reader, COLD[:4])
        assert list_in_memory(reader) == COLD[:4]


@pytest.mark.parametrize("is_from_peer", [False, True])
@in_virtual_time
async def test_own_lookups_keep_their_results(is_from_peer):
    async with start_full_nodes() as nodes:
        node = nodes[is_from_peer]
        await node.lookup.fetch_many([COLD[0].key])
        await node.lookup.fetch(COLD[1].key, LookupScope.ANY)
        assert list_in_memory(node) == COLD[:2]


@pytest.mark.parametrize("is_joined", [False, True])
@pytest.mark.parametrize("read", [read_singly, read_batch])
@in_virtual_time
async def test_read_that_outlasts_its_caller_or_is_joined_by_a_prefetch_keeps_its_result(read, is_joined):
    async with start_full_nodes() as (node, _):
        node.store.disk.tier.gate.clear()
        reading = asyncio.ensure_future(read(node, COLD[:1]))
        asyncio.get_running_loop().call_later(0.2, node.store.disk.tier.gate.set)
        await asyncio.sleep(0.1)
        if is_joined:
            await node.store.get_from_disk(COLD[0].key.packed)
        else:
            reading.cancel()
        await asyncio.sleep(0.2)
        assert list_in_memory(node) == COLD[:1]


@pytest.mark.parametrize("is_from_peer", [False, True])
@in_virtual_time
async def test_batch_from_the_page_cache_needs_no_task_per_key(monkeypatch, is_from_peer):
    async with start_full_nodes(is_page_cached=True) as nodes:
        tasks = watch(monkeypatch, asyncio.get_running_loop(), "create_task")
        await read_batch(nodes[is_from_peer], COLD)
        assert tasks.call_count <= 4
