"""Polls a directory for images and reads each one once it is completely written."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from ...protocol.http import UPLOAD_IMAGE_BYTES_MAX
from ..images.files import Unreadable, find_images
from .raw_frames import FileFrame, RawFrame

if TYPE_CHECKING:
    from .threaded_iterator import ThreadedIterator

# A file counts as complete when it is unchanged between two polls.
POLL_INTERVAL_S = 0.25
# Scanning a million files takes seconds, so sleep at least this many times as long as the scan took.
_IDLE_FACTOR = 10

_log = logging.getLogger(__name__)


def poll_folder(folder: str, reader: ThreadedIterator[RawFrame]) -> Iterator[RawFrame]:
    """Yield every image under `folder` in name order, then each new or modified one. Blocks until `reader` closes."""
    delivered: dict[str, tuple[int, int]] = {}
    previous: dict[str, tuple[int, int]] = {}
    while True:
        started = time.monotonic()
        current = dict(_scan(folder))
        for path, signature in current.items():
            if previous.get(path) == signature != delivered.get(path):
                delivered[path] = signature
                if (frame := _read_image(path)) is not None:
                    yield frame
        delivered = {path: signature for path, signature in delivered.items() if path in current}
        previous = current
        if not reader.wait(max(POLL_INTERVAL_S, _IDLE_FACTOR * (time.monotonic() - started))):
            return


def _scan(folder: str) -> Iterator[tuple[str, tuple[int, int]]]:
    """Yield `(path, (size, mtime_ns))` for each non-empty image file under `folder`."""
    for path in find_images([folder]):
        if isinstance(path, Unreadable):  # The disk may be unavailable only temporarily.
            continue
        try:
            info = os.stat(path)
        except OSError:
            continue
        if info.st_size:
            yield path, (info.st_size, info.st_mtime_ns)


def _read_image(path: str) -> FileFrame | None:
    """Read an image file. Log a warning and return None if it is unreadable or too large."""
    try:
        with open(path, "rb") as file:
            info = os.fstat(file.fileno())
            if info.st_size <= UPLOAD_IMAGE_BYTES_MAX:
                return FileFrame(info.st_mtime, path, file.read())
        _log.warning("%s: file is %d bytes; a node accepts at most %d", path, info.st_size, UPLOAD_IMAGE_BYTES_MAX)
    except OSError as error:
        _log.warning("%s: %s", path, error.strerror)
    return None
