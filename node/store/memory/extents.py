"""Tracks which bytes of the arena are allocated, and which of its pages are resident. The pure half of `arena.py`.

`tests/bench/fragmentation.py` measures the loss to fragmentation. A full arena loses 1 to 2 % with one size and with
mixes of all sizes from 0.5 KB to 1 MB, and 2.5 % if small sizes change; 3.3 % at worst. That includes the 64th kept
free for arriving payloads. Without moving entries (`sparse_blocks`) changing sizes cost 5.5 %, at worst 8.8 %. Pages of
16 KiB instead of 4 lose 1 to 3 %, at worst 4.2 %; 64 KiB 1 to 5 %, at worst 6.0 %.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable

import numpy as np

from ....protocol.shared_memory import ALIGNMENT, rounded

# Blocks of this many pages are searched for small entries that keep pages from being given back.
BLOCK_PAGES = 16
# Report this many of the worst at a time: the search takes as long as some hundred allocations.
SPARSE_BLOCKS = 64


class Extents:
    """Allocations in an address space several times larger than the memory that may be resident.

    Addresses are free, so there are no size classes and no compaction. An allocation takes the smallest hole that fits,
    and among equal ones the latest, whose pages are resident and warm. If resident memory is short, whole pages inside
    other holes go back to the system. Only free space on pages that hold live data is lost; where that data is small
    its owner may move it elsewhere (`sparse_blocks`, `starts_in`).

    All features of one encoder have one size. So a freed range first waits for an allocation of exactly its size; it
    joins its neighbours as a hole only when another size is needed.

    `give_back` is called with the first byte and size of pages no longer needed.
    """

    def __init__(self, space_bytes: int, give_back: Callable[[int, int], None], page_bytes: int) -> None:
        """`page_bytes`: the system's page size: 4 KiB, or 16 or 64 on some devices."""
        pages = -(-space_bytes // page_bytes)
        self.page_bytes = page_bytes
        self.block_bytes = BLOCK_PAGES * page_bytes
        blocks = -(-space_bytes // self.block_bytes)
        self.space_bytes = pages * page_bytes
        self.live_bytes = 0
        """Bytes allocated, each allocation rounded up to 64."""
        self.resident_bytes = 0
        """Bytes of pages that were used and not given back since."""
        self._give_back = give_back
        self._is_resident = np.zeros(blocks * BLOCK_PAGES, np.bool_)
        self._live: dict[int, int] = {}  # start -> bytes
        self._live_in_block = np.zeros(blocks, np.int64)
        self._freed: dict[int, list[int]] = {}  # bytes -> starts of freed allocations of that size
        self._holes: dict[int, int] = {}  # start -> bytes
        self._hole_ends: dict[int, int] = {}  # end -> start
        self._starts: dict[int, dict[int, None]] = {}  # bytes -> starts of holes of that size, the latest last
        self._sizes: list[int] = []  # sizes of holes, ascending, each once
        self._warm: set[int] = set()  # starts of holes whose pages are all resident
        self._maybe_warm: dict[int, None] = {}  # starts of holes that may have whole resident pages, the oldest first
        self._add_hole(0, self.space_bytes, is_warm=False)

    def __len__(self) -> int:
        """The number of allocations."""
        return len(self._live)

    def starts(self) -> Iterable[int]:
        """The starts of all allocations."""
        return self._live.keys()

    def size_of(self, start: int) -> int:
        """The bytes of the allocation at `start`, rounded up to 64."""
        return self._live[start]

    def allocate(self, size: int, resident_max: int, *, from_largest: bool = False) -> int | None:
        """The start of `size` allocated bytes; None if no hole fits, or over `resident_max` bytes would be resident.

        `from_largest` takes from the largest hole, so that consecutive allocations lie side by side.
        """
        size = rounded(size)
        if self.resident_bytes > resident_max:
            self.trim(resident_max)
            if self.resident_bytes > resident_max:
                return None
        if not from_largest and (waiting := self._freed.get(size)):
            start = waiting.pop()
            self._count(start, size, 1)
            return start
        self._make_holes()
        at = bisect_left(self._sizes, size)
        if at == len(self._sizes):
            return None
        hole = self._sizes[-1 if from_largest else at]
        start = next(reversed(self._starts[hole]))
        if start in self._warm:
            self._drop_hole(start, hole)
            if hole > size:
                self._add_hole(start + size, hole - size, is_warm=True)
        else:
            pages = self._is_resident[start // self.page_bytes : -(-(start + size) // self.page_bytes)]
            lacking = (len(pages) - int(np.count_nonzero(pages))) * self.page_bytes
            # Trim the other holes first: this one would give back the very pages it is taken for.
            self._maybe_warm.pop(start, None)
            self.trim(resident_max - lacking)
            self._maybe_warm[start] = None
            if self.resident_bytes + lacking > resident_max:
                return None
            self._drop_hole(start, hole)
            if hole > size:
                self._add_hole(start + size, hole - size, is_warm=False)
            pages[:] = True
            self.resident_bytes += lacking
        self._count(start, size, 1)
        return start

    def free(self, start: int) -> None:
        """Free the allocation at `start`; its pages stay resident for the next one."""
        size = self._live[start]
        self._count(start, size, -1)
        self._freed.setdefault(size, []).append(start)

    def _count(self, start: int, size: int, sign: int) -> None:
        """Count a new allocation (1), or one that ends (-1)."""
        if sign > 0:
            self._live[start] = size
        else:
            del self._live[start]
        self.live_bytes += sign * size
        first, last = start // self.block_bytes, (start + size - 1) // self.block_bytes
        if first == last:
            self._live_in_block[first] += sign * size
        else:
            self._live_in_block[first] += sign * ((first + 1) * self.block_bytes - start)
            self._live_in_block[last] += sign * (start + size - last * self.block_bytes)
            if last - first > 1:
                self._live_in_block[first + 1 : last] += sign * self.block_bytes

    def sparse_blocks(self) -> list[int]:
        """The starts of the blocks with most resident bytes per live byte, the worst last.

        Only blocks where moving the live bytes frees a page.
        """
        resident = self._is_resident.reshape(-1, BLOCK_PAGES).sum(axis=1, dtype=np.int64) * self.page_bytes
        won = resident - self._live_in_block
        won[(self._live_in_block == 0) | (won < self.page_bytes)] = 0
        few = min(SPARSE_BLOCKS, len(won))
        worst = np.argpartition(won, -few)[-few:]
        ranked = sorted((int(won[block]), int(block)) for block in worst if won[block])
        return [block * self.block_bytes for _, block in ranked]

    def starts_in(self, block: int) -> list[int]:
        """The starts of all allocations that begin in the block at `block`."""
        starts = []
        at, end = block, block + self.block_bytes
        while at < end:
            if (size := self._live.get(at)) is not None:
                starts.append(at)
                at += size
            else:
                at += self._holes.get(at, ALIGNMENT)
        return starts

    def _make_holes(self) -> None:
        """Turn freed and unused ranges into holes."""
        for size, starts in self._freed.items():
            for start in starts:
                self._make_hole(start, size)
        self._freed.clear()

    def _make_hole(self, start: int, size: int) -> None:
        is_warm = True
        if (before := self._hole_ends.get(start)) is not None:
            is_warm = before in self._warm
            size += self._drop_hole(before, start - before)
            start = before
        if (after := self._holes.get(start + size)) is not None:
            is_warm = is_warm and start + size in self._warm
            size += self._drop_hole(start + size, after)
        self._add_hole(start, size, is_warm=is_warm)

    def trim(self, resident_max: int) -> None:
        """Give back unused pages, from the oldest holes first, until `resident_max` bytes are resident."""
        if self.resident_bytes > resident_max:
            self._make_holes()
        while self.resident_bytes > resident_max and self._maybe_warm:
            start = next(iter(self._maybe_warm))
            first, last = -(-start // self.page_bytes), (start + self._holes[start]) // self.page_bytes
            here = np.flatnonzero(self._is_resident[first:last])
            excess = -(-(self.resident_bytes - resident_max) // self.page_bytes)
            if len(here) <= excess:
                del self._maybe_warm[start]
            here = here[:excess]
            if len(here):
                self._warm.discard(start)
                low, high = first + int(here[0]), first + int(here[-1]) + 1
                self._give_back(low * self.page_bytes, (high - low) * self.page_bytes)
                self._is_resident[low:high] = False
                self.resident_bytes -= len(here) * self.page_bytes

    def cold(self) -> list[tuple[int, int]]:
        """Start and size of each range of pages that are not resident."""
        edges = np.flatnonzero(np.diff(self._is_resident, prepend=True, append=True)) * self.page_bytes
        return [(int(start), int(min(end, self.space_bytes) - start)) for start, end in edges.reshape(-1, 2)]

    def check(self) -> None:
        """Assert that allocations and holes tile the space, holes do not touch, and the sums match."""
        self._make_holes()
        tiles = sorted([(s, n, True) for s, n in self._live.items()] + [(s, n, False) for s, n in self._holes.items()])
        at, was_live = 0, True
        for start, size, is_live in tiles:
            assert start == at
            assert size > 0
            assert is_live or was_live
            at, was_live = start + size, is_live
        assert at == self.space_bytes
        assert self.live_bytes == sum(self._live.values()) == self._live_in_block.sum()
        assert self.resident_bytes == int(np.count_nonzero(self._is_resident)) * self.page_bytes
        assert self._hole_ends == {start + size: start for start, size in self._holes.items()}
        assert {size: set(starts) for size, starts in self._starts.items()} == {
            size: {start for start, this in self._holes.items() if this == size} for size in self._holes.values()
        }
        assert self._sizes == sorted(self._starts)
        for start, size in self._live.items():
            assert self._is_resident[start // self.page_bytes : -(-(start + size) // self.page_bytes)].all()
        for start, size in self._holes.items():
            cold = not self._is_resident[-(-start // self.page_bytes) : (start + size) // self.page_bytes].any()
            assert cold or start in self._maybe_warm
            if start in self._warm:
                assert self._is_resident[start // self.page_bytes : -(-(start + size) // self.page_bytes)].all()

    def _add_hole(self, start: int, size: int, *, is_warm: bool) -> None:
        self._holes[start] = size
        self._hole_ends[start + size] = start
        if (starts := self._starts.get(size)) is None:
            insort(self._sizes, size)
            starts = self._starts[size] = {}
        starts[start] = None
        if is_warm:
            self._warm.add(start)
        if size >= self.page_bytes:
            self._maybe_warm[start] = None

    def _drop_hole(self, start: int, size: int) -> int:
        del self._holes[start]
        del self._hole_ends[start + size]
        starts = self._starts[size]
        del starts[start]
        if not starts:
            del self._starts[size]
            del self._sizes[bisect_left(self._sizes, size)]
        self._warm.discard(start)
        self._maybe_warm.pop(start, None)
        return size
