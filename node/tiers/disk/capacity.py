"""Sizes a disk tier from its files, so that only a capacity that the owner chose can delete entries."""

from __future__ import annotations

import errno
from pathlib import Path

from .files import RealDirectory
from .segments import HISTORY_SHARE, measure_segments

CAPACITY_BYTES_MIN = 16 * 1024**2


def extend_to_fit(capacity_bytes: int, segment_bytes: int) -> int:
    """Return the smallest capacity of at least `capacity_bytes` that keeps segment files of this total size.

    It leaves no room for a further segment, or a full tier would grow with every restart.
    """
    if not segment_bytes:
        return capacity_bytes
    needed_bytes = segment_bytes * HISTORY_SHARE // (HISTORY_SHARE - 1)
    return max(capacity_bytes, needed_bytes, CAPACITY_BYTES_MIN)


def open_without_shrinking(path: Path, capacity_bytes: int) -> RealDirectory:
    """Open the directory of a tier with a default capacity. Raises `OSError` if its segments do not fit.

    That happens if they were unreadable when the capacity was chosen, and the disk has recovered since.
    """
    if 0 < capacity_bytes < extend_to_fit(capacity_bytes, measure_segments(path)):
        raise OSError(errno.EAGAIN, "it holds more than could be read at startup; restart the node")
    return RealDirectory(path)
