"""Allocator and garbage collector tuning for a process that simulates hundreds of nodes.

None of it affects the results. On platforms that lack these features, a run takes more time or memory.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import re
from collections.abc import Iterator
from pathlib import Path

from ...protocol.frames import CHUNK_BYTES

_M_MMAP_THRESHOLD = -3  # malloc.h
_MADV_COLLAPSE = 25  # asm-generic/mman-common.h, Linux 6.1 and later
_HUGE_PAGE_BYTES = 2 * 1024 * 1024
_GC_THRESHOLD = 50_000  # Allocations. A few requests would reach Python's default of 700.
# Young collections per full collection. Startup creates no garbage, but later every closed connection leaves some. With
# Python's default of 10, it would fill memory before being collected.
_STARTUP_FULL_GC_INTERVAL, _FULL_GC_INTERVAL = 1000, 2
_REGION = re.compile(r"^([0-9a-f]+)-([0-9a-f]+) rw-p \S+ 00:00 0 +(?:\[heap\])?$")


def use_mmap_for_buffers() -> None:
    """Make glibc allocate each receive buffer with a fresh mmap, so that only the pages written to use memory.

    By default the buffers reuse memory freed by features, so a few received bytes pin whole resident pages.
    """
    with contextlib.suppress(OSError, AttributeError):  # The C library is not glibc.
        ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, CHUNK_BYTES)


@contextlib.contextmanager
def reduce_gc_frequency() -> Iterator[None]:
    """Run the cyclic garbage collector less often within the block.

    Nodes create few cycles, and with hundreds of idle nodes most of the run time would go to scanning their data.
    """
    thresholds = gc.get_threshold()
    gc.set_threshold(_GC_THRESHOLD, thresholds[1], _STARTUP_FULL_GC_INTERVAL)
    try:
        yield
    finally:
        gc.unfreeze()
        gc.set_threshold(*thresholds)


def freeze_heap() -> None:
    """Exclude all existing objects from garbage collection and ask Linux to back them with 2 MB pages.

    Every simulated second touches the state of every node, so address translation is a large part of the run time.
    """
    gc.freeze()
    gc.set_threshold(*gc.get_threshold()[:2], _FULL_GC_INTERVAL)
    _use_huge_pages()


def _use_huge_pages() -> None:
    """Collapse mostly resident anonymous memory into transparent huge pages. This has no effect outside Linux."""
    try:
        madvise = ctypes.CDLL(None).madvise
        regions = Path("/proc/self/smaps").read_text()
    except (OSError, AttributeError):  # Not Linux.
        return
    start = end = 0
    for line in regions.splitlines():
        if (region := _REGION.match(line)) is not None:
            start, end = (int(address, 16) for address in region.groups())
        elif line.startswith("Rss:"):
            # Skip mostly untouched regions, where huge pages would only increase memory use.
            first, last = -(-start // _HUGE_PAGE_BYTES), end // _HUGE_PAGE_BYTES
            if int(line.split()[1]) * 1024 > (end - start) // 2:
                for page in range(first, last):
                    madvise(ctypes.c_void_p(page * _HUGE_PAGE_BYTES), ctypes.c_size_t(_HUGE_PAGE_BYTES), _MADV_COLLAPSE)
            start = end = 0
