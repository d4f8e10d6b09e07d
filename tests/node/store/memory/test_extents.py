"""node/store/memory/extents.py: allocations, holes and resident pages."""

from __future__ import annotations

import random
from itertools import pairwise

import pytest
from edgecache.node.store.memory.extents import Extents
from edgecache.protocol.shared_memory import rounded

PLENTY = 1 << 40


@pytest.fixture(params=[4096, 16384, 65536], ids=["4KiB", "16KiB", "64KiB"])
def page(request: pytest.FixtureRequest) -> int:
    """Bytes of a page: of most systems, of a Raspberry Pi 5, and of some Arm servers."""
    return int(request.param)


class Room:
    """Extents, and which pages were given back."""

    def __init__(self, pages: int, page: int) -> None:
        self.given_back: list[tuple[int, int]] = []
        self.extents = Extents(pages * page, lambda start, size: self.given_back.append((start, size)), page)

    def allocate(self, size: int, resident_max: int = PLENTY) -> int:
        start = self.extents.allocate(size, resident_max)
        assert start is not None
        return start


def test_allocations_lie_apart_and_make_their_pages_resident(page: int) -> None:
    room = Room(16, page)
    size = page * 3 // 4 - 72
    starts = [room.allocate(size) for _ in range(4)]
    assert all(b - a >= size and a % 64 == 0 for a, b in pairwise(starts))
    assert room.extents.live_bytes == 4 * rounded(size)
    assert room.extents.resident_bytes == 3 * page  # 4 times three quarters, side by side
    room.extents.check()


def test_an_allocation_reuses_the_last_freed_one_of_its_size(page: int) -> None:
    room = Room(1024, page)
    size = 5 * page - 480
    starts = [room.allocate(size) for _ in range(8)]
    resident = room.extents.resident_bytes
    room.extents.free(starts[3])
    room.extents.free(starts[5])
    assert room.allocate(size, resident) == starts[5]
    assert room.allocate(size, resident) == starts[3]
    assert room.extents.allocate(size, resident) is None
    assert room.given_back == []


def test_free_neighbours_become_one_hole(page: int) -> None:
    room = Room(10, page)
    starts = [room.allocate(page) for _ in range(10)]
    assert room.extents.allocate(64, PLENTY) is None
    for at in (2, 4, 3):
        room.extents.free(starts[at])
    assert room.allocate(3 * page) == starts[2]
    room.extents.check()


def test_the_smallest_hole_that_fits_is_taken(page: int) -> None:
    room = Room(40, page)
    sizes = [4, 1, 2, 1, 8, 1]
    starts = [room.allocate(pages * page) for pages in sizes]
    for at in (0, 2, 4):
        room.extents.free(starts[at])
    assert room.allocate(2 * page - 100) == starts[2]
    assert room.allocate(3 * page) == starts[0]


def test_if_memory_is_short_other_holes_give_back_pages(page: int) -> None:
    room = Room(64, page)
    small = [room.allocate(2 * page) for _ in range(8)]
    for start in small[::2]:
        room.extents.free(start)
    resident = room.extents.resident_bytes
    large = room.allocate(6 * page, resident)  # fits into none of the holes, and the limit has no room for it
    assert large >= 16 * page
    assert room.extents.resident_bytes <= resident
    assert sum(size for _, size in room.given_back) == 6 * page
    room.extents.check()


def test_a_page_with_live_data_is_never_given_back(page: int) -> None:
    room = Room(8, page)
    starts = [room.allocate(page // 2) for _ in range(16)]
    for start in starts[1::2]:
        room.extents.free(start)
    room.extents.trim(0)
    assert room.given_back == []
    assert room.extents.allocate(page, PLENTY) is None
    for start in starts[0:8:2]:
        room.extents.free(start)
    room.extents.trim(0)
    assert room.given_back == [(0, 4 * page)]
    assert room.extents.resident_bytes == 4 * page


def test_trim_gives_back_no_more_than_needed(page: int) -> None:
    room = Room(64, page)
    room.extents.free(room.allocate(20 * page))
    room.extents.trim(15 * page)
    assert room.extents.resident_bytes == 15 * page
    assert room.allocate(20 * page) == 0
    assert room.extents.resident_bytes == 20 * page
    room.extents.check()


def test_moved_allocations_lie_side_by_side(page: int) -> None:
    room = Room(64, page)
    starts = [room.allocate(page // 2) for _ in range(16)]
    for start in starts[::2]:
        room.extents.free(start)
    moved = [room.extents.allocate(page // 2, PLENTY, from_largest=True) for _ in range(4)]
    assert moved == [8 * page + at * page // 2 for at in range(4)]


@pytest.mark.parametrize("seed", range(8))
def test_the_bookkeeping_is_consistent_after_any_operations(seed: int, page: int) -> None:
    """Live bytes never overlap, and a page is resident whenever something lives on it, by a model byte for byte."""
    rng = random.Random(seed)
    pages, resident_max = 96, 40 * page
    is_there = [False] * pages

    def give_back(start: int, size: int) -> None:
        assert start % page == size % page == 0
        for number in range(start // page, (start + size) // page):
            is_there[number] = False

    extents = Extents(pages * page, give_back, page)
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
            wanted = rng.choice([200, 2000, 2000, 9000, 60_000])
            got = extents.allocate(wanted, resident_max, from_largest=rng.random() < 0.2)
            if got is not None:
                size = rounded(wanted)
                assert not any(owners[got // 64 : (got + size) // 64])
                owners[got // 64 : (got + size) // 64] = b"\1" * (size // 64)
                live[got] = size
                for number in range(got // page, -(-(got + size) // page)):
                    is_there[number] = True
        assert extents.resident_bytes == sum(is_there) * page <= resident_max
        assert extents.live_bytes == sum(live.values())
        if rng.random() < 0.1:
            extents.check()
    extents.check()


def test_sparse_blocks_and_their_allocations_are_found(page: int) -> None:
    room = Room(64, page)
    dense = [room.allocate(page // 4) for _ in range(64)]  # one block, full
    sparse = [room.allocate(page // 4) for _ in range(64)]
    kept = sparse[::8]
    for start in sparse:
        if start not in kept:
            room.extents.free(start)
    large = room.allocate(20 * page)  # from the end of that block on
    assert room.extents.sparse_blocks() == [room.extents.block_bytes]
    assert room.extents.starts_in(room.extents.block_bytes) == [*kept, large]
    assert room.extents.starts_in(0) == dense
    assert room.extents.starts_in(2 * room.extents.block_bytes) == []
    room.extents.check()
