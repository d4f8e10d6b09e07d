"""The FUSE server behind `card.py`: a file system of one file, with the delays of an SD card of class A1.

The card runs one command at a time. Reads overtake queued writes and adjacent requests merge, as under a good I/O
scheduler, but writes keep their order. The speeds are the minimum of that class, and a Raspberry Pi 4's read rate.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import mmap
import os
import select
import struct
import time
from collections import deque
from typing import NamedTuple

READ_BYTES_PER_S, READS_PER_S = 40e6, 1500
WRITE_BYTES_PER_S, WRITES_PER_S = 10e6, 500
PAGE_BYTES = 4096
REQUEST_BYTES_MAX = 512 * 1024
READS_PER_WRITE = 32

# The opcodes and structures are those of <linux/fuse.h>.
_GETATTR, _OPEN, _READ, _WRITE, _STATFS, _RELEASE, _FSYNC, _FLUSH, _INIT = 3, 14, 15, 16, 17, 18, 20, 25, 26
_UNANSWERED = 2, 36, 42
_FEATURES = 1 | 1 << 5 | 1 << 15 | 1 << 22  # Asynchronous reads and direct I/O, and large requests.


class CardState(ctypes.Structure):
    """The counters and switches, in memory that the server shares with the benchmark."""

    _fields_ = [
        (name, ctypes.c_double) for name in ("reads", "read_bytes", "written_bytes", "busy_s", "is_slow", "is_cut")
    ]


class _Request(NamedTuple):
    unique: int
    offset: int
    nbytes: int
    data: bytes


class CardServer:
    """Serves the file `image` on the descriptor `fuse`."""

    def __init__(self, fuse: int, image: int) -> None:
        self.state = CardState.from_buffer(mmap.mmap(-1, PAGE_BYTES))
        self._fuse = fuse
        self._image = image
        self._reads: deque[_Request] = deque()
        self._writes: deque[_Request] = deque()
        self._buffer = memoryview(bytearray(2 * REQUEST_BYTES_MAX))
        size = os.fstat(image).st_size
        self._fixed_replies = {
            _INIT: struct.pack("<IIIIHHIIHH32x", 7, 31, 0, _FEATURES, 1024, 1024, REQUEST_BYTES_MAX, 1, 256, 0),
            _GETATTR: struct.pack("<Q8x3Q36x2I12xI4x", 86400, 1, size, size // 512, 0o100600, 1, PAGE_BYTES),
            _OPEN: struct.pack("<QII", 0, 1, 0),
            _STATFS: struct.pack("<40x3I28x", PAGE_BYTES, 255, PAGE_BYTES),
            **dict.fromkeys((_RELEASE, _FLUSH, _FSYNC), b""),
        }

    def run(self) -> None:
        """Answer requests until the file is unmounted, which raises `OSError`."""
        streak = 0
        late_s = 0.0
        while True:
            while select.select([self._fuse], [], [], 0 if self._reads or self._writes else None)[0]:
                self._receive()
            started = time.monotonic()
            if self._reads and not (self._writes and streak >= READS_PER_WRITE):
                streak += 1
                command = _merge_adjacent(self._reads)
                delay_s, bodies = self._read(command)
            else:
                streak = 0
                command = _merge_adjacent(self._writes)
                delay_s, bodies = self._write(command)
            self.state.busy_s += delay_s
            if self.state.is_slow:  # The next commands make up for oversleeping.
                due = started + delay_s - late_s
                time.sleep(max(0, due - time.monotonic()))
                late_s = min(0.02, time.monotonic() - due)
            for request, body in zip(command, bodies, strict=True):
                self._reply(request.unique, body)

    def _read(self, command: list[_Request]) -> tuple[float, list[bytes]]:
        nbytes = sum(request.nbytes for request in command)
        self.state.reads += 1
        self.state.read_bytes += nbytes
        bodies = [os.pread(self._image, request.nbytes, request.offset) for request in command]
        return 1 / READS_PER_S + (nbytes - PAGE_BYTES) / READ_BYTES_PER_S, bodies

    def _write(self, command: list[_Request]) -> tuple[float, list[bytes]]:
        nbytes = sum(request.nbytes for request in command)
        self.state.written_bytes += nbytes
        if not self.state.is_cut:
            os.pwritev(self._image, [request.data for request in command], command[0].offset)
        bodies = [struct.pack("<II", request.nbytes, 0) for request in command]
        return 1 / WRITES_PER_S + (nbytes - PAGE_BYTES) / WRITE_BYTES_PER_S, bodies

    def _receive(self) -> None:
        length = os.readv(self._fuse, [self._buffer])
        opcode, unique = struct.unpack_from("<4xIQ", self._buffer)
        if opcode in (_READ, _WRITE):
            offset, nbytes = struct.unpack_from("<QI", self._buffer, 48)
            queue = self._reads if opcode == _READ else self._writes
            queue.append(_Request(unique, offset, nbytes, bytes(self._buffer[80:length])))
        elif opcode in self._fixed_replies:
            self._reply(unique, self._fixed_replies[opcode])
        elif opcode not in _UNANSWERED:
            self._reply(unique, b"", errno.ENOSYS)

    def _reply(self, unique: int, body: bytes, error: int = 0) -> None:
        with contextlib.suppress(FileNotFoundError):  # The request was interrupted.
            os.writev(self._fuse, [struct.pack("<IiQ", 16 + len(body), -error, unique), body])


def _merge_adjacent(queue: deque[_Request]) -> list[_Request]:
    command = [queue.popleft()]
    while queue and queue[0].offset == command[-1].offset + command[-1].nbytes:
        if queue[0].offset + queue[0].nbytes - command[0].offset > REQUEST_BYTES_MAX:
            break
        command.append(queue.popleft())
    return command
