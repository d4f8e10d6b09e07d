"""Reads and writes numbers in memory that two processes share, in the order in which the program says so.

x86 keeps that order by itself. Other processors, such as Arm's, need instructions for it that Python does not have:
there it takes the part in C (`protocol/native.py`).
"""

from __future__ import annotations

import platform
from typing import TYPE_CHECKING

from . import native

if TYPE_CHECKING:
    import mmap
    from collections.abc import Callable

WORD_BYTES = 8
IS_ORDERED = platform.machine() in ("x86_64", "AMD64")


def can_be() -> bool:
    """Whether this process can keep the order."""
    return IS_ORDERED or native.is_built


def loading(memory: mmap.mmap) -> Callable[[int], int]:
    """Reads the u64 word with that number: after all reads before it, and before all reads that follow."""
    if IS_ORDERED:
        return memoryview(memory).cast("Q").__getitem__

    def load(word: int) -> int:
        native.fence()
        return native.load_acquire(memory, word * WORD_BYTES)

    return load


def storing(memory: mmap.mmap) -> Callable[[int, int], None]:
    """Writes the u64 word with that number: after all writes before it, and before all writes that follow."""
    if IS_ORDERED:
        return memoryview(memory).cast("Q").__setitem__

    def store(word: int, value: int) -> None:
        native.store_release(memory, word * WORD_BYTES, value)
        native.fence()

    return store
