"""Reserves virtual address space for the arena, exceeding its capacity where the system allows.

A 64-bit system grants almost any reservation and charges only for touched pages. A 32-bit process has at most 4 GiB of
address space and can map 2 GiB at a time, and `ulimit -v` may allow less. With overcommit disabled, reservations count
against the memory available to all processes.
"""

from __future__ import annotations

import mmap
import os
from pathlib import Path

from ....common import system
from ....protocol.errors import InvalidValue

MIB = 1024 * 1024
# Address space per byte of capacity. A factor of 1.25 fragments no more than 4 does (`extents.py`). With sizes from 1
# KB to 1 MB, 1.125 loses 6% and 1 loses 17%. Anything above 1.25 lets the capacity grow at run time.
FACTOR, FACTOR_MIN = 4, 1.25
# Address space left for the rest of the process, such as write queues and thread stacks.
HEADROOM_BYTES = 128 * MIB
PAGES_MIN = 16

_RESERVE_FLAGS = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | system.MAP_NORESERVE
MADV_REMOVE = getattr(mmap, "MADV_REMOVE", 9)  # Linux only.
_OVERCOMMIT = Path("/proc/sys/vm/overcommit_memory")
_NEVER = "2"  # proc(5)


def map_private(capacity_bytes: int, page_bytes: int = mmap.PAGESIZE) -> mmap.mmap:
    """Return a page-aligned anonymous mapping for an arena of `capacity_bytes`.

    Raises:
        InvalidValue: If there is not enough address space. The message states the capacity that would fit.
    """
    factors = (FACTOR_MIN,) if is_overcommit_disabled() else (FACTOR, FACTOR_MIN)
    reason = ""
    for factor in factors:
        try:
            return _map(capacity_bytes, factor, page_bytes)
        except OSError as error:
            reason = f": {error.strerror}"
        except (OverflowError, ValueError):  # The size exceeds what any process can map.
            reason = ""
    raise InvalidValue(
        f"Cannot reserve {FACTOR * capacity_bytes} bytes of address space "
        f"for {capacity_bytes} bytes of memory{reason}. "
        f"Reduce --memory; {clamp_to_address_space(capacity_bytes)} bytes of memory would fit."
    )


def clamp_to_address_space(capacity_bytes: int) -> int:
    """Return `capacity_bytes` if it can be mapped, or else the largest multiple of 1 MiB that can."""
    if _fits(capacity_bytes):
        return capacity_bytes
    low, high = 0, -(-capacity_bytes // MIB)
    while high - low > 1:
        middle = (low + high) // 2
        low, high = (middle, high) if _fits(middle * MIB) else (low, middle)
    return low * MIB


def _fits(capacity_bytes: int) -> bool:
    """Return whether the minimum address space for this capacity can be reserved."""
    try:
        _map(capacity_bytes, FACTOR_MIN, mmap.PAGESIZE).close()
    except (OSError, OverflowError, ValueError):
        return False
    return True


def map_shared(descriptor: int, offset: int, capacity_bytes: int, page_bytes: int) -> mmap.mmap:
    """Grow a memfd and map an arena at `offset`. Raises `OSError` if the system lacks the necessary support."""
    size = _mapping_bytes(capacity_bytes, FACTOR, page_bytes)
    os.ftruncate(descriptor, offset + size)
    space = mmap.mmap(descriptor, size, offset=offset)
    space.madvise(MADV_REMOVE, 0, page_bytes)  # Some sandboxes cannot release shared pages.
    mmap.mmap(-1, HEADROOM_BYTES, flags=_RESERVE_FLAGS).close()
    return space


def _mapping_bytes(capacity_bytes: int, factor: float, page_bytes: int) -> int:
    """Return `factor` times the capacity, rounded up to whole pages and to at least `PAGES_MIN`."""
    return max(-(-int(factor * capacity_bytes) // page_bytes), PAGES_MIN) * page_bytes


def _map(capacity_bytes: int, factor: float, page_bytes: int) -> mmap.mmap:
    """Map `factor` times the capacity. Raises `OSError` unless `HEADROOM_BYTES` of address space remain."""
    space = mmap.mmap(-1, _mapping_bytes(capacity_bytes, factor, page_bytes), flags=_RESERVE_FLAGS)
    try:
        mmap.mmap(-1, HEADROOM_BYTES, flags=_RESERVE_FLAGS).close()
    except OSError:
        space.close()
        raise
    return space


def is_overcommit_disabled() -> bool:
    """Return whether the kernel counts reserved address space as used memory."""
    try:
        return _OVERCOMMIT.read_text(encoding="ascii").strip() == _NEVER
    except OSError:  # This kernel has no such setting.
        return False
