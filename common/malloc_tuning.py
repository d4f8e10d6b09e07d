"""Controls glibc's heap. With another C library, these functions do nothing."""

import ctypes
from contextlib import suppress

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8  # malloc.h


def mallopt(parameter: int, value: int) -> bool:
    """Set a parameter of the allocator, and return whether it was accepted."""
    with suppress(OSError, AttributeError):
        return bool(ctypes.CDLL(None).mallopt(parameter, value))
    return False


def release_free_memory() -> None:
    """Return free heap pages to the kernel. glibc would keep them for the life of the process."""
    with suppress(OSError, AttributeError):
        ctypes.CDLL(None).malloc_trim(0)
