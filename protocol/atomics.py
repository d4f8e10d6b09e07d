"""Ordered loads and stores for memory shared between processes.

x86 provides this ordering in hardware. Other CPUs, such as Arm, need memory barriers that Python does not expose, so
they require the C extension (`protocol/native.py`).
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


def is_supported() -> bool:
    """Return whether ordered loads and stores are available in this process."""
    return IS_ORDERED or native.is_built


def make_word_reader(memory: mmap.mmap) -> Callable[[int], int]:
    """Return a function that loads a u64 from `memory` by word index, ordered with respect to all other reads."""
    if IS_ORDERED:
        return memoryview(memory).cast("Q").__getitem__

    def load(word: int) -> int:
        native.fence()
        return native.load_acquire(memory, word * WORD_BYTES)

    return load


def make_word_writer(memory: mmap.mmap) -> Callable[[int, int], None]:
    """Return a function that stores a u64 in `memory` by word index, ordered with respect to all other writes."""
    if IS_ORDERED:
        return memoryview(memory).cast("Q").__setitem__

    def store(word: int, value: int) -> None:
        native.store_release(memory, word * WORD_BYTES, value)
        native.fence()

    return store
