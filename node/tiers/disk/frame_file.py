"""A preallocated, append-only file of checksummed frames.

A frame is `length u32 | xxh3 u64 | body`, little-endian. Each checksum is seeded with the previous one, so frames that
survive behind a torn write are never mistaken for newer ones.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Iterator

import xxhash

from .files import File

_HEADER = struct.Struct("<IQ")
_READ_AHEAD_BYTES = 256 * 1024


class FrameFile:
    """Reads and appends frames. Every method blocks and may raise OSError."""

    def __init__(self, file: File) -> None:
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
        if frame_bytes(body) > self.free_bytes:
            raise OSError(errno.EFBIG, "the log is full")
        checksum = xxhash.xxh3_64_intdigest(body, self._checksum)
        self._file.write([_HEADER.pack(len(body), checksum), body], self._end)
        self._end, self._checksum = self._end + frame_bytes(body), checksum

    def sync(self) -> None:
        self._file.sync()


def frame_bytes(body: bytes) -> int:
    """Return the size of the frame for `body`, including its header."""
    return _HEADER.size + len(body)
