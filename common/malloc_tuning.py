"""Controls glibc's heap. With another C library, these functions do nothing."""

import ctypes
from contextlib import suppress

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8  # malloc.h


def mallopt(parameter: int, value: int) -> bool:
    """Set a parameter of the allocator, and return whether it was accepted."""
    with suppress(OSError, AttributeError, TypeError):  # On Windows, `CDLL` takes only a name.
        return bool(ctypes.CDLL(None).mallopt(parameter, value))
    return False


def reuse_large_blocks() -> None:
    """Keep freed images and files in one heap, so that the next ones need no fresh pages."""
    # A trim skips the free top of each thread's own arena, which left 47 MiB with four lanes of JPEGs.
    mallopt(M_ARENA_MAX, 1)
    # One arena would shrink between JPEGs, for 3% more CPU time. glibc's adaptive thresholds end at these values.
    if mallopt(M_MMAP_THRESHOLD, 32 << 20):
        mallopt(M_TRIM_THRESHOLD, 64 << 20)


def release_free_memory() -> None:
    """Return free heap pages to the kernel. glibc would keep them for the life of the process."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
