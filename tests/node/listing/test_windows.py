"""Listings scan a node's keys in a bounded number of bounded windows."""

import asyncio
import itertools
from unittest.mock import Mock, call

import pytest
from edgecache.node.listing import windows
from edgecache.protocol.keys import FeatureKey
from edgecache.protocol.label_records import pack_record
from edgecache.protocol.labels import ImageLabel
from edgecache.protocol.listing import POSITION_END, position_of
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import in_virtual_time
from msgspec.structs import replace

from tests.fakes import FakeTier
from tests.node.tiers.disk.helpers import open_store

from .helpers import ENCODERS, MINE, bare_cluster, keys_of, list_pages, payload, request


@pytest.mark.slow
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
            assert {key[:4] for read in reads.call_args_list for key in read.args[0]} == set(prefixes)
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


@pytest.mark.parametrize(("changes_max", "scans"), [(50, 1), (49, 2), (5, 2)])
@in_virtual_time
async def test_window_finds_later_entries_and_is_scanned_again_after_too_many(changes_max, scans, monkeypatch):
    monkeypatch.setattr(windows, "CHANGES_MAX", changes_max)
    async with bare_cluster(1, disk=lambda index: FakeTier()) as cluster:
        store = cluster.nodes[0].store
        await store.disk_gate.wait_until_readable(None)
        listeners = list(store.memory.change_listeners)
        store.put(payload(0))
        store.scan_keys = Mock(wraps=store.scan_keys)
        key_windows = windows.KeyWindows(store)
        await key_windows.select(request(), 1)
        for number in range(1, 51):
            store.put(payload(number))
            store.put(payload(100 + number, ENCODERS[1]))
        digests, start = [], 0
        while start < POSITION_END:
            found, start = await key_windows.select(replace(request(), start=start, limit=7), 1)
            assert len(found) <= 7
            digests += [digest for _, digest in found]
        assert digests == sorted((payload(number).key.digest for number in range(51)), key=position_of)
        assert store.scan_keys.call_args_list.count(call(MINE.digest)) == scans
        await key_windows.close()
        assert store.memory.change_listeners == listeners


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
