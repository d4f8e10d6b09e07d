"""Polls a directory for images and recordings, and reads each one once it is completely written."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from ....common.skipped_files import SkippedFiles
from ....protocol.errors import InvalidValue
from ....protocol.http import UPLOAD_IMAGE_BYTES_MAX
from ...errors import Unreadable
from ...images.files import find_images
from .raw_frames import FileFrame, RawFrame
from .recordings import VIDEO_SUFFIXES, Recording

# An image counts as complete when it is unchanged for this long.
POLL_INTERVAL_S = 0.25
# Scanning a million files takes seconds, so scans start at least this many times their duration apart.
_IDLE_FACTOR = 10
# A file that is overwritten several times a second is never unchanged, but a JPEG or PNG shows where it ends.
_END_MARKERS = (b"\xff\xd9", b"IEND\xaeB`\x82")

_log = logging.getLogger(__name__)


class _Version(NamedTuple):
    size: int
    modified_at: float


class Folder:
    """A directory that cameras or recorders write to."""

    def __init__(self, path: str, fps: float) -> None:
        self._path, self._fps = path, fps
        self._has_reported_skips = False
        # These tables hold only files that still exist.
        self._delivered: dict[str, _Version] = {}
        self._recordings: dict[str, Recording] = {}
        self._first_seen: dict[tuple[str, _Version], float] = {}

    def read(self, wait: Callable[[float], bool]) -> Iterator[RawFrame]:
        """Yield the frames of every file in name order, then of each new or modified one, until `wait` is False."""
        while True:
            started = time.monotonic()
            self._scan()
            next_scan_at = started + _IDLE_FACTOR * (time.monotonic() - started)
            if not wait(POLL_INTERVAL_S):
                return
            for path, version in self._first_seen:
                read = self._read_recording if path.lower().endswith(VIDEO_SUFFIXES) else self._read_image
                try:
                    yield from read(path, version)
                except (OSError, Unreadable, InvalidValue) as error:
                    self._delivered[path] = version
                    _log.warning("%s: %s", path, error.strerror if isinstance(error, OSError) else error)
            if not wait(max(0, next_scan_at - time.monotonic())):
                return

    def _scan(self) -> None:
        """Find the files that have not been delivered in their current version, and forget deleted ones."""
        skipped = SkippedFiles()
        found = find_images([self._path], extra_suffixes=VIDEO_SUFFIXES, skipped=skipped)
        # An unreadable directory may be unavailable only temporarily.
        current = {path: version for path in found if isinstance(path, str) and (version := _stat(path))}
        if skipped.total and not self._has_reported_skips:
            self._has_reported_skips = True
            _log.warning("%s: %s", self._path, skipped.summarize())
        now = time.monotonic()
        self._delivered = {path: version for path, version in self._delivered.items() if path in current}
        self._recordings = {path: recording for path, recording in self._recordings.items() if path in current}
        self._first_seen = {
            (path, version): self._first_seen.get((path, version), now)
            for path, version in current.items()
            if version != self._delivered.get(path)
        }

    def _read_image(self, path: str, scanned: _Version) -> Iterator[RawFrame]:
        """Yield the image at `path` if it is complete."""
        if (version := _stat(path)) is None:
            return
        if version.size > UPLOAD_IMAGE_BYTES_MAX:
            raise Unreadable(path, f"file is {version.size} bytes; a node accepts at most {UPLOAD_IMAGE_BYTES_MAX}")
        with open(path, "rb") as file:
            data = file.read(version.size)
        if _stat(path) == version and (version == scanned or data.endswith(_END_MARKERS)):
            self._delivered[path] = version
            yield FileFrame(version.modified_at, path, data)

    def _read_recording(self, path: str, version: _Version) -> Iterator[RawFrame]:
        """Yield the unread frames of the video at `path` if it is no longer being written."""
        recording = self._recordings.setdefault(path, Recording(path))
        # The modification time alone is not enough, because a file server's clock may be ahead.
        idle_s = max(time.time() - version.modified_at, time.monotonic() - self._first_seen[path, version])
        if idle_s >= recording.settle_s and _stat(path) == version:
            self._delivered[path] = version
            yield from recording.read(self._fps, *version)


def _stat(path: str) -> _Version | None:
    """Return the version of the file at `path`, or None if it is missing or empty."""
    try:
        info = os.stat(path)
    except OSError:
        return None
    return _Version(info.st_size, info.st_mtime) if info.st_size else None
