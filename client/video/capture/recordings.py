"""Reads video files, including recordings that are still growing."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from ...errors import Unreadable
from .containers import describe_error, import_av, open_container
from .raw_frames import VideoFrame
from .sources import VideoSource
from .track import VideoTrack

VIDEO_SUFFIXES = (
    *(".mp4", ".m4v", ".mov", ".3gp", ".mkv", ".webm", ".avi", ".flv", ".wmv", ".asf", ".dav"),
    *(".ts", ".mts", ".m2ts", ".mpg", ".mpeg", ".h264", ".264", ".h265", ".265", ".hevc", ".mjpeg", ".mjpg"),
)
# Recorders write in blocks that can be seconds apart, so a recording is read only after a longer pause.
SETTLE_S = 5.0
_SETTLE_MAX_S = 300.0


def read_video(source: VideoSource, fps: float) -> Iterator[VideoFrame]:
    """Yield the sampled frames of a video file. Raises `Unreadable` if it cannot be decoded."""
    with _open_file(source) as container:
        yield from _read_frames(container, source, fps)


class Recording:
    """A video file in a watched directory. If it grows after being read, the next read yields only the new frames."""

    def __init__(self, path: str) -> None:
        self.settle_s = SETTLE_S
        self._source = VideoSource.from_file(path)
        self._first_digest = b""
        self._size = 0
        self._read_until_s = -math.inf

    def read(self, fps: float, size: int, modified_at: float) -> Iterator[VideoFrame]:
        """Yield the unread frames, timed so that the video ends at `modified_at`. Raises like `read_video`."""
        # Each read decodes from the start, so back off from a recorder that merely pauses between blocks.
        self.settle_s = min(2 * self.settle_s, _SETTLE_MAX_S)
        with _open_file(self._source) as container:
            started_at = modified_at - (container.duration or 0) / 1e6
            for index, frame in enumerate(_read_frames(container, self._source, fps)):
                if index == 0:
                    self._restart_if_replaced(frame.digest(), size)
                if frame.time > self._read_until_s:
                    self._read_until_s = frame.offset_s = frame.time
                    frame.time = frame.captured_at = min(started_at + frame.time, modified_at)
                    frame.file = self._source.name
                    yield frame

    def _restart_if_replaced(self, first_digest: bytes, size: int) -> None:
        if first_digest != self._first_digest or size <= self._size:
            self._read_until_s, self.settle_s = -math.inf, SETTLE_S
        self._first_digest, self._size = first_digest, size


@contextmanager
def _open_file(source: VideoSource) -> Iterator[Any]:
    """Open a video file, and turn FFmpeg's errors into `Unreadable` for as long as it is open."""
    av = import_av()
    try:
        with open_container(source) as container:
            yield container
    except av.FFmpegError as error:
        raise Unreadable(source.name, describe_error(error, source)) from None


def _read_frames(container: Any, source: VideoSource, fps: float) -> Iterator[VideoFrame]:
    track, is_empty = VideoTrack(container, source.name, fps), True
    for frame in track.read_to_end(container.demux(track.stream)):
        is_empty = False
        yield frame
    if is_empty:
        raise Unreadable(source.name, "contains no frames")
