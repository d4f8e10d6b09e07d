"""Adjusts a long-running process: raises its limit of descriptors, and returns freed memory to the kernel."""

from __future__ import annotations

import asyncio
import ctypes
import logging
import resource

DESCRIPTORS = 8192
# A full disk tier has SEGMENTS_USUAL files open, and some more for entries of unusual sizes; a small cluster, mDNS and
# the encoder take a hundred. With a lower limit, none may be left for clients.
DESCRIPTORS_MIN = 512
_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_ARENA_MAX = -1, -3, -8  # malloc.h
# How often to return free memory: a search takes 1 to 10 ms for a heap of 40 MiB, and reusing a page costs a fault.
TRIM_S = 20.0

_log = logging.getLogger(__name__)


def allow_descriptors() -> None:
    """Raise the limit of descriptors: each connection takes one, and the usual 1,024 is for programs with select()."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < DESCRIPTORS:
        wanted = DESCRIPTORS if hard == resource.RLIM_INFINITY else min(hard, DESCRIPTORS)
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
        if wanted < DESCRIPTORS_MIN:
            _log.warning(
                "this process may have %d files and connections open (ulimit -n), but a full disk and its peers may "
                "take %d: then no further client can connect", wanted, DESCRIPTORS_MIN,
            )  # fmt: skip


def keep_freed_memory() -> None:
    """Have glibc reuse the memory of features that came and went, and not fetch it from the kernel again each time.

    By default glibc returns a freed feature at the heap's top at once, and the next one costs 37 page faults: a process
    received 16,300 features of 151 KB a second that way, and 33,000 with this. It may hold 8 MiB more than it needs.
    Blocks over 256 KiB still go back: they wait for disk and cloud, and would leave holes that nothing else fills.
    """
    try:
        mallopt = ctypes.CDLL(None).mallopt
    except (OSError, AttributeError):  # not glibc
        return
    # Each arena may hold that much more, and glibc makes up to eight for each core if many threads come and go: a
    # directory as the cloud uses a hundred threads. Without this limit, a node of 48 MiB grew by 33 MiB in an hour.
    mallopt(_M_ARENA_MAX, 2)
    mallopt(_M_TRIM_THRESHOLD, 8 * 1024 * 1024)
    mallopt(_M_MMAP_THRESHOLD, 256 * 1024)


async def give_back_freed_memory() -> None:
    """Regularly return free memory between used blocks to the kernel; until cancelled.

    Every peak of features in flight makes the heap a little larger, and a small block that stays at its end keeps it
    so: after two hours' worth of mixed load, 24 of 47 MiB were free and resident, and still growing.
    """
    try:
        malloc_trim = ctypes.CDLL(None).malloc_trim
    except (OSError, AttributeError):  # not glibc
        return
    while True:
        await asyncio.sleep(TRIM_S)
        await asyncio.to_thread(malloc_trim, 0)
