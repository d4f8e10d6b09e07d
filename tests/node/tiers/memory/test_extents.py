"""Tests for extent allocation and resident page accounting."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
from edgecache.node.tiers.memory.extents import ExtentAllocator
from edgecache.protocol.shared_memory import align_size

from tests.seeds import soaked

UNLIMITED = 1 << 40


@pytest.fixture(params=[4096, 16384, 65536], ids=["4KiB", "16KiB", "64KiB"])
def page(request: pytest.FixtureRequest) -> int:
    """Provide the page sizes of most systems, the Raspberry Pi 5 and some Arm servers."""
    return int(request.param)


class Harness:
    """An extent allocator and a record of the pages that it released."""

    def __init__(self, pages: int, page: int) -> None:
        self.released: list[tuple[int, int]] = []
        self.extents = ExtentAllocator(pages * page, lambda start, size: self.released.append((start, size)), page)

    def allocate(self, size: int, resident_max: int = UNLIMITED) -> int:
        start = self.extents.allocate(size, resident_max)
        assert start is not None
        return start


def test_allocations_are_disjoint_and_resident(page: int) -> None:
    harness = Harness(16, page)
    size = page * 3 // 4 - 72
    starts = [harness.allocate(size) for _ in range(4)]
    assert all(b - a >= size and a % 64 == 0 for a, b in pairwise(starts))
    assert harness.extents.live_bytes == 4 * align_size(size)
    assert harness.extents.resident_bytes == 3 * page  # Four adjacent allocations of three quarters of a page.
    harness.extents.check()


def test_an_allocation_reuses_the_last_freed_one_of_its_size(page: int) -> None:
    harness = Harness(1024, page)
    size = 5 * page - 480
    starts = [harness.allocate(size) for _ in range(8)]
    resident = harness.extents.resident_bytes
    harness.extents.free(starts[3])
    harness.extents.free(starts[5])
    assert harness.allocate(size, resident) == starts[5]
    assert harness.allocate(size, resident) == starts[3]
    assert harness.extents.allocate(size, resident) is None
    assert harness.released == []


def test_adjacent_free_ranges_coalesce(page: int) -> None:
    harness = Harness(10, page)
    starts = [harness.allocate(page) for _ in range(10)]
    assert harness.extents.allocate(64, UNLIMITED) is None
    for index in (2, 4, 3):
        harness.extents.free(starts[index])
    assert harness.allocate(3 * page) == starts[2]
    harness.extents.check()


def test_allocation_uses_best_fit(page: int) -> None:
    harness = Harness(40, page)
    sizes = [4, 1, 2, 1, 8, 1]
    starts = [harness.allocate(pages * page) for pages in sizes]
    for index in (0, 2, 4):
        harness.extents.free(starts[index])
    assert harness.allocate(2 * page - 100) == starts[2]
    assert harness.allocate(3 * page) == starts[0]


def test_allocation_releases_other_holes_when_memory_is_low(page: int) -> None:
    harness = Harness(64, page)
    small = [harness.allocate(2 * page) for _ in range(8)]
    for start in small[::2]:
        harness.extents.free(start)
    resident = harness.extents.resident_bytes
    large = harness.allocate(6 * page, resident)  # This fits no hole, and would exceed the resident limit.
    assert large >= 16 * page
    assert harness.extents.resident_bytes <= resident
    assert sum(size for _, size in harness.released) == 6 * page
    harness.extents.check()


def test_page_with_live_data_is_never_released(page: int) -> None:
    harness = Harness(8, page)
    starts = [harness.allocate(page // 2) for _ in range(16)]
    for start in starts[1::2]:
        harness.extents.free(start)
    harness.extents.trim(0)
    assert harness.released == []
    assert harness.extents.allocate(page, UNLIMITED) is None
    for start in starts[0:8:2]:
        harness.extents.free(start)
    harness.extents.trim(0)
    assert harness.released == [(0, 4 * page)]
    assert harness.extents.resident_bytes == 4 * page


def test_trim_releases_only_excess_pages(page: int) -> None:
    harness = Harness(64, page)
    harness.extents.free(harness.allocate(20 * page))
    harness.extents.trim(15 * page)
    assert harness.extents.resident_bytes == 15 * page
    assert harness.allocate(20 * page) == 0
    assert harness.extents.resident_bytes == 20 * page
    harness.extents.check()


def test_relocated_allocations_are_adjacent(page: int) -> None:
    harness = Harness(64, page)
    starts = [harness.allocate(page // 2) for _ in range(16)]
    for start in starts[::2]:
        harness.extents.free(start)
    moved = [harness.extents.allocate(page // 2, UNLIMITED, from_largest=True) for _ in range(4)]
    assert moved == [8 * page + index * page // 2 for index in range(4)]


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, *soaked(range(2, 8))])
def test_invariants_hold_after_random_operations(seed: int, page: int) -> None:
    """Check against a byte-level model that allocations never overlap and their pages stay resident."""
    rng = random.Random(seed)
    pages, resident_max = 96, 40 * page
    is_resident = [False] * pages

    def release(start: int, size: int) -> None:
        assert start % page == size % page == 0
        for number in range(start // page, (start + size) // page):
            is_resident[number] = False

    extents = ExtentAllocator(pages * page, release, page)
    owners = bytearray(pages * page // 64)
    live: dict[int, int] = {}
    for _ in range(1500):
        if live and rng.random() < 0.45:
            start = rng.choice(sorted(live))
            extents.free(start)
            size = live.pop(start)
            owners[start // 64 : (start + size) // 64] = bytes(size // 64)
        elif rng.random() < 0.1:
            extents.trim(rng.randrange(resident_max))
        else:
            requested = rng.choice([200, 2000, 2000, 9000, 60_000])
            allocation = extents.allocate(requested, resident_max, from_largest=rng.random() < 0.2)
            if allocation is not None:
                size = align_size(requested)
                assert not any(owners[allocation // 64 : (allocation + size) // 64])
                owners[allocation // 64 : (allocation + size) // 64] = b"\1" * (size // 64)
                live[allocation] = size
                for number in range(allocation // page, -(-(allocation + size) // page)):
                    is_resident[number] = True
        assert extents.resident_bytes == sum(is_resident) * page <= resident_max
        assert extents.live_bytes == sum(live.values())
        if rng.random() < 0.1:
            extents.check()
    extents.check()


def test_sparse_blocks_and_their_allocations_are_found(page: int) -> None:
    harness = Harness(64, page)
    dense = [harness.allocate(page // 4) for _ in range(64)]  # one block, full
    sparse = [harness.allocate(page // 4) for _ in range(64)]
    survivors = sparse[::8]
    for start in sparse:
        if start not in survivors:
            harness.extents.free(start)
    large = harness.allocate(20 * page)  # This starts at the end of that block.
    assert harness.extents.sparse_blocks() == [harness.extents.block_bytes]
    assert harness.extents.starts_in(harness.extents.block_bytes) == [*survivors, large]
    assert harness.extents.starts_in(0) == dense
    assert harness.extents.starts_in(2 * harness.extents.block_bytes) == []
    harness.extents.check()
