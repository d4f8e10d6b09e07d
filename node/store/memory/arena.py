"""Memory for features: one mapping, divided into slots; a slot is reused only when no part of the program uses it.

A slot is handed out as a memoryview, and so is all that is made of it: a payload, data in a socket's queue, a user's
array. None of them copies, and each keeps the slot's owner, a small array, alive; when the last one goes, the slot is
free. So an entry may be evicted while its bytes are being sent, and the sender need not know of evictions. Slots that
another program looks at stay as well (`pins.py`).
"""

from __future__ import annotations

import contextlib
import mmap
from collections import deque
from typing import TYPE_CHECKING, cast

import numpy as np

from ....protocol.frames import uninitialized
from ....protocol.shared_memory import ENTRY_BYTES as INDEX_BYTES
from ....protocol.shared_memory import pin_of, rounded
from .addresses import MADV_REMOVE, mapped
from .extents import Extents

if TYPE_CHECKING:
    from collections.abc import Collection

    from ....protocol.payload import Payload
    from .shared import SharedMemory

# Entries of up to this many pages are moved together if memory is short: else each keeps a page from being given back.
MOVED_PAGES_MAX = 16
# Growth of a process per entry, besides pages, with 25,000 entries of 1.3 KB: 1,183 with LRU, 1,419 with adaptive
# LRU-K, 1,339 with predictive LRU-K (`python -m tests.bench.overhead`).
ENTRY_BYTES = 1250
# An announced payload gets a slot only up to this size; a larger one is copied once it is here and good.
ARRIVING_BYTES_MAX = 1024 * 1024

_NO_HUGE_PAGE = getattr(mmap, "MADV_NOHUGEPAGE", 15)


class _Slot(np.ndarray[tuple[int], np.dtype[np.uint8]]):
    """The owner of a slot's bytes. It informs its arena when nothing refers to them any more."""

    __slots__ = ("let_go", "start")
    start: int
    let_go: deque[int]

    def __del__(self) -> None:
        if hasattr(self, "start"):  # else it is part of a slot, or the whole mapping
            self.let_go.append(self.start)


class Arena:
    """`memory.Room` in one mapping, where only used pages are resident. Any thread may let go of slots."""

    spare_share = 1 / 64
    """The share of the capacity kept free, so that payloads can be received where they stay."""

    def __init__(
        self, capacity_bytes: int, page_bytes: int = mmap.PAGESIZE, shared: SharedMemory | None = None
    ) -> None:
        """InvalidValue if the system grants no addresses for `capacity_bytes`.

        In `shared` memory, other programs of this device can read what is stored.
        """
        self._shared = shared
        self._pins = None if shared is None else shared.pins
        self._at = 0 if shared is None else shared.arena_at
        self.entry_bytes = ENTRY_BYTES if shared is None else ENTRY_BYTES + INDEX_BYTES
        self._map = shared.arena if shared is not None else mapped(capacity_bytes, page_bytes)
        self.capacity_bytes_max = max(capacity_bytes, len(self._map) // 2)
        """The limit to which the capacity may grow."""
        self._extents = Extents(len(self._map), self._give_back, page_bytes)
        self._moved_bytes_max = MOVED_PAGES_MAX * page_bytes
        with contextlib.suppress(OSError):  # a kernel without huge pages
            # A huge page of 2 MiB would stay resident for a single feature in it.
            self._map.madvise(_NO_HUGE_PAGE)
        self._bytes = np.frombuffer(self._map, np.uint8).view(_Slot)
        self._keys: dict[int, bytes] = {}  # of small payloads, by their start
        self._sparse: list[int] = []
        self._let_go: deque[int] = deque()  # starts of released slots
        self._pinned: list[int] = []  # starts of those that programs still look at

    @property
    def used_bytes(self) -> int:
        """Bytes of the slots still in use."""
        self._collect()
        return self._extents.live_bytes

    @property
    def resident_bytes(self) -> int:
        """Memory that the arena takes."""
        return self._extents.resident_bytes

    def footprint(self, payload: Payload) -> int:
        """The memory that `payload` takes."""
        return rounded(payload.nbytes)

    def place(self, payload: Payload, resident_max: int) -> Payload | None:
        """`payload` in a slot, copied unless it has one; None if that needs more than `resident_max` bytes resident."""
        if (slot := self._slot(payload)) is not None:
            self.trim(resident_max)
            if self.resident_bytes > resident_max:
                return None
            return self._kept(payload, slot)
        slot = self.allocate(payload.nbytes, resident_max)
        return self._copied(payload, slot) if slot is not None else None

    def arriving(self, size: int, resident_max: int) -> memoryview:
        """A buffer to receive `size` bytes into: a slot if there is room and the size allows it."""
        slot = self.allocate(size, resident_max) if size <= ARRIVING_BYTES_MAX else None
        return slot.data if slot is not None else uninitialized(size)

    def sparse(self) -> list[bytes]:
        """The keys of small payloads in the block that keeps most pages from being given back."""
        self._collect()
        if not self._sparse:
            self._sparse = self._extents.sparse_blocks()
        keys: list[bytes] = []
        while self._sparse and not keys:
            starts = self._extents.starts_in(self._sparse.pop())
            keys = [key for start in starts if (key := self._keys.get(start)) is not None]
        return keys

    def moved(self, payload: Payload) -> Payload | None:
        """A small payload in a new slot beside others moved before; None if it is large, or there is no room."""
        if payload.nbytes > self._moved_bytes_max:
            return None
        # Allow some more pages until the moved payloads have left their own.
        resident_max = self.resident_bytes + 2 * self._extents.page_bytes + payload.nbytes
        slot = self.allocate(payload.nbytes, resident_max, is_moving=True)
        return self._copied(payload, slot) if slot is not None else None

    def let_go(self, payload: Payload) -> None:
        """Note that the store drops `payload`; its slot stays in use until nothing else refers to it."""
        if self._shared is not None:
            self._shared.remove(payload.key.packed)

    def trim(self, resident_max: int) -> None:
        """Give unused memory back until at most `resident_max` bytes are resident."""
        self._collect()
        self._extents.trim(resident_max)

    def take_back(self) -> None:
        """Free what programs look at no more, and give back the pages that they have made resident.

        They may read where features lay until just now.
        """
        self._let_go.extend(self._pinned)
        self._pinned.clear()
        self._collect()
        if self._shared is not None and self._shared.size > self.resident_bytes + self._shared.index_bytes_max:
            for start, size in self._extents.cold():
                self._give_back(start, size)

    def check(self) -> None:
        """Assert that the bookkeeping is consistent."""
        self._collect()
        assert self._keys.keys() <= set(self._extents.starts())
        self._extents.check()

    def allocate(self, size: int, resident_max: int, *, is_moving: bool = False) -> _Slot | None:
        """A writable slot of `size` bytes, free again once nothing refers to it."""
        self._collect()
        start = self._extents.allocate(size, resident_max, from_largest=is_moving)
        if start is None:
            return None
        slot = cast("_Slot", self._bytes[start : start + size])
        slot.start, slot.let_go = start, self._let_go
        return slot

    def _slot(self, payload: Payload) -> _Slot | None:
        """The slot that `payload` fills; None if it fills none."""
        held = payload.held
        owner = held.obj if isinstance(held, memoryview) else held
        if isinstance(owner, _Slot) and owner.let_go is self._let_go and len(owner) == payload.nbytes:
            return owner
        return None

    def _copied(self, payload: Payload, slot: _Slot) -> Payload:
        slot.data[:] = payload.data
        return self._kept(payload, slot)

    def _kept(self, payload: Payload, slot: _Slot) -> Payload:
        if payload.nbytes <= self._extents.block_bytes:
            self._keys[slot.start] = payload.key.packed
        if self._shared is not None:
            self._shared.add(payload, slot.start)
        return payload.at(slot)

    def _collect(self) -> None:
        """Free the released slots, here on the store's own thread, but for those that programs look at."""
        if not self._let_go:
            return
        pins: Collection[int] = ()
        if self._pins is not None and self._pins.programs:
            pins = self._pins.held()  # none of these slots is in the index any more
            self._let_go.extend(self._pinned)
            self._pinned.clear()
        while self._let_go:
            start = self._let_go.popleft()
            self._keys.pop(start, None)
            if pins and pin_of(self._at + start, self._extents.size_of(start)) in pins:
                self._pinned.append(start)
            else:
                self._extents.free(start)

    def _give_back(self, start: int, size: int) -> None:
        self._map.madvise(mmap.MADV_DONTNEED if self._shared is None else MADV_REMOVE, start, size)
