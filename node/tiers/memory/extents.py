"""Tracks the arena's allocated ranges and resident pages, without touching the memory itself.

`benchmarks/storage/fragmentation.py` measures fragmentation. A full arena loses 1 to 2% with a single size or a mix
from 0.5 KB to 1 MB, and 2.5% (3.3% at worst) if small sizes change over time. This includes the 1/64 reserved for
incoming payloads. Without compaction (`sparse_blocks`), changing sizes cost 5.5% (8.8% at worst). With 16 KiB pages
instead of 4 KiB, the loss is 1 to 3% (4.2% at worst), and with 64 KiB pages it is 1 to 5% (6.0% at worst).
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Iterable

import numpy as np

from ....protocol.shared_memory import ALIGNMENT, align_size

# Fragmentation is measured in blocks of this many pages.
BLOCK_PAGES = 16
# Return this many blocks per search, because a search costs as much as several hundred allocations.
SPARSE_BLOCKS = 64


class ExtentAllocator:
    """A best-fit allocator over an address space several times larger than the resident memory limit.

    Address space is plentiful, so no size classes or global compaction are needed. Among equal holes, the most recent
    is chosen because its pages are resident and warm. When memory is low, whole pages inside other holes are returned
    to the OS. Only free space on partly used pages is wasted, and the caller can recover it by relocating small
    allocations (`sparse_blocks`, `starts_in`).

    All features of an encoder have the same size, so coalescing is deferred. A freed range stays on an exact-size free
    list and merges with its neighbors only when another size is needed.

    `release_pages` is called with the offset and size of each page range that is no longer needed.
    """

    def __init__(self, space_bytes: int, release_pages: Callable[[int, int], None], page_bytes: int) -> None:
        """Create an empty address space. `page_bytes` is the system page size: 4, 16 or 64 KiB."""
        pages = -(-space_bytes // page_bytes)
        self.page_bytes = page_bytes
        self.block_bytes = BLOCK_PAGES * page_bytes
        blocks = -(-space_bytes // self.block_bytes)
        self.space_bytes = pages * page_bytes
        self.live_bytes = 0
        """The total size of all allocations, each rounded up to a multiple of 64."""
        self.resident_bytes = 0
        """The total size of the pages that have been used and not yet released."""
        self._release_pages = release_pages
        self._is_resident = np.zeros(blocks * BLOCK_PAGES, np.bool_)
        self._live: dict[int, int] = {}  # start -> bytes
        self._live_in_block = np.zeros(blocks, np.int64)
        self._free_lists: dict[int, list[int]] = {}  # bytes -> starts of freed allocations of that size
        self._holes: dict[int, int] = {}  # start -> bytes
        self._hole_ends: dict[int, int] = {}  # end -> start
        self._starts: dict[int, dict[int, None]] = {}  # bytes -> starts of holes of that size, the latest last
        self._sizes: list[int] = []  # sizes of holes, ascending, each once
        self._warm: set[int] = set()  # starts of holes whose pages are all resident
        self._maybe_warm: dict[int, None] = {}  # starts of holes that may have whole resident pages, the oldest first
        self._add_hole(0, self.space_bytes, is_warm=False)

    def __len__(self) -> int:
        """Return the number of allocations."""
        return len(self._live)

    def starts(self) -> Iterable[int]:
        """Return the offsets of all allocations."""
        return self._live.keys()

    def size_of(self, start: int) -> int:
        """Return the size of the allocation at `start`, rounded up to a multiple of 64."""
        return self._live[start]

    def allocate(self, size: int, resident_max: int, *, from_largest: bool = False) -> int | None:
        """Allocate `size` bytes and return the offset, or None if no hole fits within `resident_max`.

        `from_largest` selects the largest hole, so that consecutive allocations are adjacent.
        """
        size = align_size(size)
        if self.resident_bytes > resident_max:
            self.trim(resident_max)
            if self.resident_bytes > resident_max:
                return None
        if not from_largest and (free_list := self._free_lists.get(size)):
            start = free_list.pop()
            self._update_usage(start, size, 1)
            return start
        if self._free_lists:
            self._coalesce_free_lists()
        index = bisect_left(self._sizes, size)
        if index == len(self._sizes):
            return None
        hole = self._sizes[-1 if from_largest else index]
        start = next(reversed(self._starts[hole]))
        if start in self._warm:
            self._drop_hole(start, hole)
            if hole > size:
                self._add_hole(start + size, hole - size, is_warm=True)
        else:
            pages = self._is_resident[start // self.page_bytes : -(-(start + size) // self.page_bytes)]
            extra_bytes = pages.tobytes().count(0) * self.page_bytes
            if self.resident_bytes + extra_bytes > resident_max:
                # Exclude this hole from trimming, because its pages are about to be used.
                self._maybe_warm.pop(start, None)
                self.trim(resident_max - extra_bytes)
                self._maybe_warm[start] = None
                if self.resident_bytes + extra_bytes > resident_max:
                    return None
            self._drop_hole(start, hole)
            if hole > size:
                self._add_hole(start + size, hole - size, is_warm=False)
            if extra_bytes:
                pages.fill(True)
                self.resident_bytes += extra_bytes
        self._update_usage(start, size, 1)
        return start

    def free(self, start: int) -> None:
        """Free the allocation at `start`; its pages stay resident for the next one."""
        size = self._live[start]
        self._update_usage(start, size, -1)
        self._free_lists.setdefault(size, []).append(start)

    def _update_usage(self, start: int, size: int, sign: int) -> None:
        """Update the usage totals for a new allocation (`sign` is 1) or a freed one (`sign` is -1)."""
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
        """Return the offsets of the blocks that waste the most resident memory, worst last.

        A block is included only if relocating its contents would free at least a page.
        """
        resident = self._is_resident.reshape(-1, BLOCK_PAGES).sum(axis=1, dtype=np.int64) * self.page_bytes
        reclaimable = resident - self._live_in_block
        reclaimable[(self._live_in_block == 0) | (reclaimable < self.page_bytes)] = 0
        count = min(SPARSE_BLOCKS, len(reclaimable))
        worst = np.argpartition(reclaimable, -count)[-count:]
        ranked = sorted((int(reclaimable[block]), int(block)) for block in worst if reclaimable[block])
        return [block * self.block_bytes for _, block in ranked]

    def starts_in(self, block: int) -> list[int]:
        """Return the offsets of all allocations that begin in the block at offset `block`."""
        starts = []
        offset, end = block, block + self.block_bytes
        while offset < end:
            if (size := self._live.get(offset)) is not None:
                starts.append(offset)
                offset += size
            else:
                offset += self._holes.get(offset, ALIGNMENT)
        return starts

    def _coalesce_free_lists(self) -> None:
        """Empty the exact-size free lists, merging their ranges into holes."""
        for size, starts in self._free_lists.items():
            for start in starts:
                self._coalesce(start, size)
        self._free_lists.clear()

    def _coalesce(self, start: int, size: int) -> None:
        """Turn a freed range into a hole, merging it with adjacent holes."""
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
        """Release unused pages, oldest holes first, until at most `resident_max` bytes are resident."""
        if self.resident_bytes > resident_max:
            self._coalesce_free_lists()
        while self.resident_bytes > resident_max and self._maybe_warm:
            start = next(iter(self._maybe_warm))
            first, last = -(-start // self.page_bytes), (start + self._holes[start]) // self.page_bytes
            resident = np.flatnonzero(self._is_resident[first:last])
            excess = -(-(self.resident_bytes - resident_max) // self.page_bytes)
            if len(resident) <= excess:
                del self._maybe_warm[start]
            resident = resident[:excess]
            if len(resident):
                self._warm.discard(start)
                low, high = first + int(resident[0]), first + int(resident[-1]) + 1
                self._release_pages(low * self.page_bytes, (high - low) * self.page_bytes)
                self._is_resident[low:high] = False
                self.resident_bytes -= len(resident) * self.page_bytes

    def nonresident_ranges(self) -> list[tuple[int, int]]:
        """Return the offset and size of each range of nonresident pages."""
        edges = np.flatnonzero(np.diff(self._is_resident, prepend=True, append=True)) * self.page_bytes
        return [(int(start), int(min(end, self.space_bytes) - start)) for start, end in edges.reshape(-1, 2)]

    def check(self) -> None:
        """Assert that allocations and holes tile the space, holes do not touch, and the sums match."""
        self._coalesce_free_lists()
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
        """Index a free range. `is_warm` means that all its pages are resident."""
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
        """Remove a free range from the indexes and return its size."""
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
