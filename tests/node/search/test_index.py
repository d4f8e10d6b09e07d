"""Tests that the similarity index follows the store, and reports whatever it leaves out."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.search import index, search_spaces
from edgecache.node.search import index as module
from edgecache.node.search.index import SimilarityIndex, SimilarityResult
from edgecache.node.search.search_spaces import FeatureSpace
from edgecache.node.tiers.disk.disk_store import DiskStore
from edgecache.node.tiers.disk.executors import InlineExecutor
from edgecache.node.tiers.disk.files import RealDirectory
from edgecache.node.tiers.doorkeeper import Doorkeeper
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.protocol import native
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, QueryKey, SearchableKey
from edgecache.protocol.label_records import pack_record
from edgecache.protocol.labels import ImageLabel, LabelQuery
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.factories import new_store
from tests.fakes import FakeTier
from tests.spies import isolate, watch

from .helpers import ENCODER, FEATURES, VECTORS, key


class Library:
    """A store with 400 entries, too many for its memory tier and for an exact index."""

    def __init__(self) -> None:
        self.store = new_store(MemoryStore(256 * 1024, LRU()), disk=FakeTier())
        self.index = SimilarityIndex(self.store, stamp_of=lambda key: 0)
        self.put(range(400))

    def put(self, numbers: Iterable[int], shift: int = 0) -> None:
        for number in numbers:
            self.store.put(payloads.encode(VECTORS[None, number + shift], key(number), exact=True))

    async def search(self, number: int = 0) -> SimilarityResult:
        return await self.index.search(key(9999).packed, VECTORS[number], 1)


@pytest.mark.parametrize("limits", [(8192, 65_536), (16, 65_536), (16, 300)])
@in_virtual_time
async def test_search_sees_every_earlier_change(monkeypatch: pytest.MonkeyPatch, limits: tuple[int, int]) -> None:
    monkeypatch.setattr(module, "ROUND_SIZE", limits[0])
    monkeypatch.setattr(module, "PENDING_MAX", limits[1])
    library = Library()
    first = asyncio.ensure_future(library.search())
    for number in range(400, 420):  # These arrive during the scan.
        library.put([number])
        await asyncio.sleep(0)
    await first
    library.put([5], shift=594)
    library.put(range(420, 599))
    library.store.remove(key(7).packed)
    for vector, number in {0: 0, 410: 410, 598: 598, 599: 5}.items():
        assert await library.search(vector) == SimilarityResult([(key(number).digest, pytest.approx(1))], 598, 0)
    for gone in (5, 7):
        assert (await library.search(gone)).found[0][1] < 0.5


@pytest.mark.parametrize("is_built", [False, True])
@pytest.mark.parametrize("delay_s", [0, 25])
@in_virtual_time
async def test_failed_or_slow_reads_are_reported_and_retried(
    monkeypatch: pytest.MonkeyPatch, is_built: bool, delay_s: float
) -> None:
    async def fail(keys: Sequence[bytes]) -> list[None]:
        return await asyncio.sleep(delay_s, [None] * len(keys))

    library = Library()
    if is_built:
        await library.search()
    monkeypatch.setattr(library.store, "read_many", fail)
    assert (await library.search()).unread > 0
    monkeypatch.undo()
    await asyncio.sleep(delay_s)
    result = await library.search()
    assert (result.compared, result.unread) == (400, 0)


@pytest.mark.parametrize("rows_each", [None, 0, 3])
@in_virtual_time
async def test_unread_falls_steadily_while_an_index_is_built(
    monkeypatch: pytest.MonkeyPatch, rows_each: int | None
) -> None:
    monkeypatch.setattr(module, "ROUND_SIZE", 100)
    monkeypatch.setattr(module, "BATCH_SIZE", 16)
    monkeypatch.setattr(module, "MEMORY_SHARE", 10)
    library, where = Library(), None
    if rows_each is not None:
        where = LabelQuery("camera 0")
        labels = [ImageLabel("a.jpg"), *(ImageLabel("", f"camera {number}", 1, 1) for number in range(rows_each))]
        for number in range(400):
            library.store.put(pack_record(payloads.encode(VECTORS[None, number], key(number)), labels))
    read_many, searcher, counts = library.store.read_many, asyncio.current_task(), [400]

    async def read_slowly(keys: Sequence[bytes]) -> object:
        await asyncio.sleep(0 if asyncio.current_task() is searcher else 0.9)
        return await read_many(keys)

    monkeypatch.setattr(library.store, "read_many", read_slowly)
    while counts[-1]:
        counts.append((await library.index.search(key(9999).packed, VECTORS[0], 1, 1, where=where)).unread)
        assert counts[-1] < counts[-2]
    assert len(counts) > 20


@in_virtual_time
async def test_search_is_partial_until_the_disk_is_readable() -> None:
    library = Library()
    library.store.disk_gate.start_opening()
    assert (await library.search()).unread == 400
    library.store.disk_gate.open()
    assert (await library.search()).unread == 0


@in_virtual_time
async def test_full_index_recovers_after_deletes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MEMORY_SHARE", 0.2)
    library = Library()
    result = await library.search()
    assert result.unread == 400 - result.compared > 0
    for number in range(100):
        library.store.remove(key(number).packed)
    result = await library.search()
    assert (result.compared, result.unread) == (300, 0)


@in_virtual_time
async def test_index_is_charged_to_the_memory_tier_until_it_is_idle() -> None:
    library = Library()
    await library.search()
    assert library.store.memory.overhead_bytes >= library.index.nbytes > 0
    await asyncio.sleep(module.IDLE_S + 1)
    assert library.index.nbytes == 0


def test_batch_decoding_skips_private_corrupt_and_misplaced_entries() -> None:
    keys = [FeatureKey(key(2).digest, ENCODER) if number == 2 else key(number) for number in range(10)]
    entries = [bytearray(payloads.encode(VECTORS[None, at], keys[at], exact=at != 8).data) for at in range(10)]
    entries[4][-1] ^= 1
    entries[6] = entries[7]
    rows = FeatureSpace(ENCODER.digest, "mean", 256).extract([k.digest for k in keys], list(map(memoryview, entries)))
    numbers = [digest[-1] for digest in rows.digests]
    assert sorted(numbers) == [0, 1, 3, 5, 7, 8, 9]
    assert np.allclose(rows.vectors, VECTORS[numbers], atol=0.01)


@pytest.mark.parametrize("is_native", [False, native.is_built])
@in_virtual_time
async def test_batch_read_matches_single_reads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_native: bool
) -> None:
    monkeypatch.setattr(native, "is_built", is_native)
    disk = DiskStore(lambda: RealDirectory(tmp_path), 64 << 20, threads=InlineExecutor(), entries_max=64)
    disk.start()
    await disk.ready()
    keys = [bytes([image]).ljust(32, b"\0") + bytes([encoder]) * 32 for encoder in range(3) for image in range(30)]
    for number in range(50):
        disk.put(keys[number], memoryview(bytes([number]) * 20 * (number + 1)))
    await disk.flush()
    assert await disk.read_many(keys) == [await disk.get(packed) for packed in keys]
    disk.put(keys[0], memoryview(b"newer"))
    disk.remove(keys[1])
    assert await new_store(MemoryStore(1 << 20, LRU()), disk=disk).read_many(keys[:2]) == [b"newer", None]
    await disk.close()


@in_virtual_time
async def test_large_entries_are_read_a_few_at_a_time() -> None:
    library = Library()
    for number in range(400, 408):
        library.store.put(payloads.encode(VECTORS + 9 * VECTORS[number], key(number), exact=True))
    assert len(await library.store.read_many([key(number).packed for number in range(400, 408)])) == 2
    assert await library.search(407) == SimilarityResult([(key(407).digest, pytest.approx(1, abs=0.01))], 408, 0)


def test_labels_reach_the_disk_despite_a_doorkeeper() -> None:
    store = new_store(MemoryStore(1 << 20, LRU()), disk=FakeTier(), doorkeeper=Doorkeeper())
    record = pack_record(payloads.encode(VECTORS[:1], key(0)), [ImageLabel("cat.jpg")])
    store.put(record)
    assert store.is_on_disk(record.key.packed)


@in_virtual_time
async def test_encoder_without_entries_gets_no_index(monkeypatch):
    store = new_store(MemoryStore(256 * 1024, LRU()))
    scan = watch(monkeypatch, store, "scan_keys")
    result = await SimilarityIndex(store, lambda key: 0).search(key(0).packed, VECTORS[0], 1)
    assert result == SimilarityResult([], 0, 0)
    assert not scan.called


@in_virtual_time
async def test_image_is_not_its_own_neighbor_and_does_not_use_up_a_result():
    result = await Library().index.search(key(0).packed, VECTORS[0], 3)
    assert len({digest for digest, _ in result.found} - {key(0).digest}) == 3


@in_virtual_time
async def test_repeated_searches_subscribe_to_the_store_once(monkeypatch):
    library = Library()
    subscribe = watch(monkeypatch, library.store, "add_change_listener")
    for _ in range(2):
        await library.search()
    assert subscribe.call_count == 1


@in_virtual_time
async def test_each_search_keeps_the_index_for_another_idle_period(monkeypatch):
    library = Library()
    scan = watch(monkeypatch, library.store, "scan_keys")
    for _ in range(3):
        await library.search()
        await asyncio.sleep(0.9 * index.IDLE_S)
    assert scan.call_count == 1


@in_virtual_time
async def test_closing_frees_the_indexes_and_cancels_their_timers(caplog):
    await (library := Library()).search()
    await library.index.close()
    assert library.index.nbytes == 0
    await asyncio.sleep(2 * index.IDLE_S)
    assert not caplog.records


@in_virtual_time
async def test_closing_waits_until_indexing_has_stopped():
    async def read_forever(keys):
        await asyncio.Event().wait()

    library = Library()
    library.store.read_many = read_forever
    assert (await library.search()).unread
    await library.index.close()
    assert len(asyncio.all_tasks()) == 1


@in_virtual_time
async def test_entry_that_could_not_be_read_is_retried_until_it_is_indexed():
    library = Library()
    read_many = library.store.read_many
    library.store.read_many = AsyncMock(side_effect=lambda keys: [None] * len(keys))
    assert [(await library.search()).unread for _ in range(2)] == [400, 400]
    library.store.read_many = read_many
    result = await library.search()
    assert (result.compared, result.unread) == (400, 0)


@in_virtual_time
async def test_too_many_changes_are_replaced_by_one_scan(monkeypatch):
    await (library := Library()).search()
    monkeypatch.setattr(index, "PENDING_MAX", 10)
    scan = watch(monkeypatch, library.store, "scan_keys")
    library.put(range(400, 420))
    assert ((await library.search()).compared, scan.call_count) == (420, 1)


@in_virtual_time
async def test_index_that_is_not_full_needs_no_scan_after_deletes(monkeypatch):
    await (library := Library()).search()
    scan = watch(monkeypatch, library.store, "scan_keys")
    library.store.remove(key(7).packed)
    assert ((await library.search()).compared, scan.call_count) == (399, 0)


@in_virtual_time
async def test_full_index_is_not_rebuilt_while_the_store_still_exceeds_it(monkeypatch):
    monkeypatch.setattr(index, "MEMORY_SHARE", 0.1)
    library = Library()
    scan = watch(monkeypatch, library.store, "scan_keys")
    first, second = await library.search(), await library.search()
    assert first.unread == second.unread == 400 - first.compared > 0
    assert scan.call_count == 1


@in_virtual_time
async def test_index_may_use_its_share_of_the_largest_capacity_that_memory_has_had():
    library = Library()
    space, memory = FeatureSpace(ENCODER.digest, "mean", 256), library.store.memory
    library.store.memory = Mock(wraps=memory, capacity_bytes=1 << 20)
    library.index._make_room(space)
    library.store.memory.capacity_bytes = 1 << 10
    assert library.index._make_room(space) == index.MEMORY_SHARE * (1 << 20)


@in_virtual_time
async def test_scan_indexes_a_round_before_it_lists_more_keys(monkeypatch):
    monkeypatch.setattr(index, "ROUND_SIZE", 100)
    library = Library()
    library.store.scan_keys = lambda encoder: ([key(at + n).packed for n in range(100)] for at in range(0, 400, 100))
    rounds = watch(monkeypatch, index.VectorTable, "discard")
    await library.search()
    assert [len(call.args[1]) for call in rounds.call_args_list] == [100] * 4


@in_virtual_time
async def test_entries_are_decoded_in_chunks_of_bounded_size(monkeypatch):
    monkeypatch.setattr(index, "CHUNK_BYTES", 10 * VECTORS[0].nbytes)
    chunks = watch(monkeypatch, FeatureSpace, "extract")
    await Library().search()
    assert max(len(call.args[1]) for call in chunks.call_args_list) == 10


@pytest.mark.parametrize(("slice_s", "pauses"), [(0, 11), (1, 1)])
@in_virtual_time
async def test_pass_over_the_table_pauses_once_per_slice(monkeypatch, slice_s, pauses):
    monkeypatch.setattr(index, "SLICE_S", slice_s)
    space_index = Library().index._get_index(FeatureSpace(ENCODER.digest, "mean", 256))
    sleeps = watch(monkeypatch, isolate(monkeypatch, index, "asyncio"), "sleep")
    await space_index._run_in_slices(None for _ in range(11))
    assert sleeps.call_count == pauses


@pytest.mark.parametrize("limit", ["count", "memory"])
@in_virtual_time
async def test_least_recently_used_index_makes_room_for_another(monkeypatch, limit):
    async def search(name):
        await library.index.search(bytes(32) + encoders[name].digest, VECTORS[0], 1)
        return scan.call_count

    library, encoders = Library(), {name: EncoderIdentity.declared(name, "1") for name in "abc"}
    for encoder in encoders.values():
        library.store.put(FEATURES.with_key(SearchableKey(key(1).digest, encoder)))
    scan = watch(monkeypatch, library.store, "scan_keys")
    assert await search("a") == 1
    if limit == "count":
        monkeypatch.setattr(index, "INDEXES_MAX", 2)
        assert [await search(name) for name in "bacab"] == [2, 2, 3, 3, 4]
    else:
        monkeypatch.setattr(index, "MEMORY_SHARE", 0.99 * library.index.nbytes / (256 * 1024))
        assert [await search(name) for name in "ba"] == [2, 3]


@in_virtual_time
async def test_changes_are_indexed_in_the_background_once_they_fill_a_round(monkeypatch):
    await (library := Library()).search()
    monkeypatch.setattr(index, "ROUND_SIZE", 3)
    read = watch(monkeypatch, library.store, "read_many")
    for number in range(3):
        assert not read.called
        library.store.remove(key(number).packed)
        await asyncio.sleep(1)
    assert read.called


@in_virtual_time
async def test_more_failed_reads_than_are_remembered_are_retried_by_a_scan(monkeypatch):
    library = Library()
    monkeypatch.setattr(index, "PENDING_MAX", 10)
    with monkeypatch.context() as patch:
        patch.setattr(library.store, "read_many", AsyncMock(side_effect=lambda keys: [None] * len(keys)))
        assert (await library.search()).unread == 400
    assert (await library.search()).compared == 400


@in_virtual_time
async def test_dropped_index_stops_reading(monkeypatch):
    async def read_slowly(keys):
        return await asyncio.sleep(2, [None])

    library = Library()
    monkeypatch.setattr(library.store, "read_many", read := AsyncMock(side_effect=read_slowly))
    searches = [asyncio.ensure_future(library.index.search(key(0).packed, VECTORS[0], 1, 10_000)) for _ in range(2)]
    await asyncio.sleep(index.IDLE_S + 1)
    reads = read.call_count
    await asyncio.sleep(10)
    assert read.call_count == reads
    assert all(search.result().unread for search in searches)


@in_virtual_time
async def test_search_lets_other_requests_run_between_its_slices(monkeypatch):
    monkeypatch.setattr(index, "SLICE_S", 0)
    monkeypatch.setattr(index, "CHUNK_BYTES", 4096)
    library, turns = Library(), 0
    library.store.read_many = AsyncMock(
        side_effect=lambda keys: [library.store.disk.tier.entries[each] for each in keys]
    )
    searching = asyncio.ensure_future(library.search())
    while not searching.done():
        turns += await asyncio.sleep(0, 1)
    assert turns > 100


@in_virtual_time
async def test_unread_counts_the_failed_and_the_remaining_entries_of_a_slow_scan(monkeypatch):
    async def read_many(keys):
        if keys[0] in batches[0]:
            return [None] * len(keys)
        await asyncio.Event().wait()

    monkeypatch.setattr(index, "ROUND_SIZE", 100)
    library = Library()
    batches = [[key(start + number).packed for number in range(100)] for start in range(0, 400, 100)]
    library.store.scan_keys, library.store.read_many = lambda encoder: batches, read_many
    result = await library.search()
    assert (result.compared, result.unread) == (0, 400)
    await library.index.close()


@in_virtual_time
async def test_unread_counts_the_changes_that_wait_for_a_slow_round():
    async def read_many(keys):
        if key(399).packed in keys:
            await asyncio.Event().wait()
        return await read_at_once(keys)

    await (library := Library()).search()
    read_at_once, library.store.read_many = library.store.read_many, read_many
    library.put([399], shift=100)
    assert (await library.search()).unread == 1
    library.put([397, 398], shift=100)
    assert (await library.search()).unread == 3
    await library.index.close()


@in_virtual_time
async def test_unreadable_batches_still_let_other_requests_run(monkeypatch):
    monkeypatch.setattr(index, "SLICE_S", 0)
    monkeypatch.setattr(index, "BATCH_SIZE", 4)
    library = Library()
    library.store.read_many = AsyncMock(side_effect=lambda keys: [None] * len(keys))
    sleeps = watch(monkeypatch, isolate(monkeypatch, index, "asyncio"), "sleep")
    await library.search()
    assert sleeps.call_count >= 100


@pytest.mark.parametrize("pooling", ["mean", "model"])
@pytest.mark.parametrize("spread", [1, 1e-4])  # Float16 cannot tell the order of the second library.
@in_virtual_time
async def test_index_from_labels_finds_the_same_images_without_reading_their_features(pooling, spread, monkeypatch):
    store = new_store(MemoryStore(8 << 20, LRU()))
    entries = []
    for number in range(100):
        tokens = VECTORS[599] + spread * VECTORS[number : number + 20]
        entries.append(payloads.encode(tokens, key(number), exact=True))
        store.put(entries[-1])
    store.remove(key(0).packed)
    store.put(entries[1].with_key(QueryKey(key(1).digest, ENCODER)))
    store.put(payloads.encode(VECTORS[20 * [500]], key(2), exact=True).with_stamp(7))

    async def search():
        return await SimilarityIndex(store, lambda key: 0).search(key(9999).packed, VECTORS[500], 5, pooling=pooling)

    expected = await search()
    assert (expected.compared, expected.found[0][0]) == (98, key(2).digest)
    for entry in entries[:98]:
        store.put(pack_record(entry, [ImageLabel("dated", time=1.0)]))
    store.put(pack_record(entries[98], [ImageLabel("without an embedding")]))
    pooled = Mock(wraps=search_spaces.pool_payload)
    monkeypatch.setattr(search_spaces, "pool_payload", pooled)
    assert await search() == expected
    if spread == 1:
        assert pooled.call_count < 15
