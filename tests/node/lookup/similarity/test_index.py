"""Tests that the similarity index follows the store, and reports whatever it leaves out."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from pathlib import Path

import numpy as np
import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.lookup.similarity import index as module
from edgecache.node.lookup.similarity.index import SimilarityIndex, SimilarityResult
from edgecache.node.lookup.similarity.search_spaces import FeatureSpace
from edgecache.node.tiers.disk.disk_store import DiskStore
from edgecache.node.tiers.disk.executors import InlineExecutor
from edgecache.node.tiers.disk.files import RealDirectory
from edgecache.node.tiers.doorkeeper import Doorkeeper
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.protocol import native
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, SearchableKey
from edgecache.protocol.label_records import pack_record
from edgecache.protocol.labels import ImageLabel, LabelQuery
from edgecache.protocol.pooling import normalize
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.factories import new_store
from tests.fakes import FakeTier

ENCODER = EncoderIdentity.declared("mine", "1")
VECTORS = normalize(np.random.default_rng(0).standard_normal((600, 256), np.float32))


def key(number: int) -> SearchableKey:
    return SearchableKey(number.to_bytes(32, "big"), ENCODER)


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
