"""A preallocated, append-only file of checksummed frames.

A frame is `length u32 | xxh3 u64 | body`, little-endian. Each checksum is seeded with the previous one, so frames that
survive behind a torn write are never mistaken for newer ones.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import xxhash

from .files import File

_HEADER = struct.Struct("<IQ")
_READ_AHEAD_BYTES = 256 * 1024


class Frame(NamedTuple):
    """A frame that has its place in a file."""

    offset: int
    data: bytes


class FrameFile:
    """Reads and appends frames. Every method but `reserve` blocks and may raise OSError."""

    def __init__(self, file: File) -> None:
        self.error: OSError | None = None
        """Why a write failed. The frames behind the gap cannot be read."""
        self._file = file
        self._end = 0
        self._checksum = 0

    @property
    def free_bytes(self) -> int:
        return self._file.nbytes - self._end

    def read(self) -> Iterator[bytes]:
        """Yield frame bodies up to the first invalid frame. Exhaust this before appending to an existing file."""
        buffer, buffer_at = b"", 0

        def read(nbytes: int, offset: int) -> bytes:
            nonlocal buffer, buffer_at
            if offset + nbytes > buffer_at + len(buffer):
                buffer, buffer_at = self._file.read(max(nbytes, _READ_AHEAD_BYTES), offset), offset
            return buffer[offset - buffer_at : offset - buffer_at + nbytes]

        while self.free_bytes >= _HEADER.size:
            length, checksum = _HEADER.unpack(read(_HEADER.size, self._end))
            if not 0 < length <= self.free_bytes - _HEADER.size:
                return
            body = read(length, self._end + _HEADER.size)
            if xxhash.xxh3_64_intdigest(body, self._checksum) != checksum:
                return
            self._end, self._checksum = self._end + frame_bytes(body), checksum
            yield body

    def append(self, body: bytes) -> None:
        """Append one frame without syncing it. Raises `OSError` with EFBIG if it does not fit."""
        self.write([self.reserve(body)])

    def reserve(self, body: bytes) -> Frame:
        """Return the next frame, for the caller to `write`. Raises `OSError` with EFBIG if it does not fit."""
        if frame_bytes(body) > self.free_bytes:
            raise OSError(errno.EFBIG, "the log is full")
        checksum = xxhash.xxh3_64_intdigest(body, self._checksum)
        frame = Frame(self._end, _HEADER.pack(len(body), checksum) + body)
        self._end += len(frame.data)
        self._checksum = checksum
        return frame

    def write(self, frames: Sequence[Frame]) -> None:
        """Write consecutive frames without syncing them. Another thread may call `reserve` meanwhile."""
        try:
            self._file.write([b"".join([frame.data for frame in frames])], frames[0].offset)
        except OSError as error:
            self.error = OSError(*error.args)  # A traceback would keep the file open.
            raise

    def sync(self) -> None:
        self._file.sync()

    def close(self) -> None:
        """Release the file now. Closing a deleted file frees its blocks, so that must not be left to the event loop."""
        del self._file


def frame_bytes(body: bytes) -> int:
    """Return the size of the frame for `body`, including its header."""
    return _HEADER.size + len(body)
