"""Writes which images this device needed, and when: the log that `edgecache-sim` replays.

Requests only leave a row in memory. A thread of its own writes them: a slow or full disk costs rows, and nothing else.
"""

from __future__ import annotations

import csv
import errno
import io
import logging
import os
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from pathlib import Path

FILE_BYTES_MAX = 64 * 1024 * 1024
"""Some 700,000 requests. A longer file becomes `NAME.1.csv`, in place of the former one."""
ROWS_MAX = 65_536
MISSED_MAX = 4096
PAUSE_S = 1.0
CLOSE_S = 2.0
_HEADING = b"time,device,digest\n"
# A clock is set back a little by every correction; after a larger jump, a new file keeps its times in order.
_JITTER_S = 60.0
_TAIL_BYTES = 4096

_log = logging.getLogger(__name__)


class AccessLog:
    """Appends to a file for one device, from `start` to `close`."""

    def __init__(self, path: Path, device: str, clock: Callable[[], float] = time.time) -> None:
        self._path = path
        self._device = device
        self._clock = clock
        self._rows: deque[tuple[float, bytes]] = deque(maxlen=ROWS_MAX)  # the oldest go if the disk stands still
        self._missed: OrderedDict[bytes, None] = OrderedDict()
        self._last: float | None = None  # the time of the file's last row, once it is known
        self._is_failing = False
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._keep_writing, name="access log", daemon=True)

    # -- requests -------------------------------------------------------------------------------------------------

    def asked(self, digests: Iterable[bytes]) -> None:
        """A program needs the features of these images."""
        now = self._clock()
        self._rows.extend((now, digest) for digest in digests)

    def missed(self, digests: Iterable[bytes]) -> None:
        """Nobody has features of these images: the program may send them, for the same need."""
        self._missed.update(dict.fromkeys(digests))
        while len(self._missed) > MISSED_MAX:
            self._missed.popitem(last=False)

    def sent(self, digest: bytes) -> None:
        """A program sends an image, and needs its features."""
        if digest in self._missed:
            del self._missed[digest]
        else:
            self.asked([digest])

    # -- the file -------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Write each second what has come."""
        self._thread.start()

    def close(self) -> None:
        """Write the last rows, unless the disk takes too long."""
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_S)

    def _keep_writing(self) -> None:
        while not self._closing.wait(PAUSE_S):
            self.write()
        self.write()

    def write(self) -> None:
        """Append the rows that wait; a failure is logged once, and costs these rows."""
        rows = [self._rows.popleft() for _ in range(len(self._rows))]
        if not rows:
            return
        try:
            self._append(rows)
        except OSError as error:
            if not self._is_failing:
                _log.warning("access log %s: %s: requests are missing in it", self._path, error.strerror or error)
            self._is_failing = True
        else:
            self._is_failing = False

    def _append(self, rows: Iterable[tuple[float, bytes]]) -> None:
        if self._last is None:
            self._last = self._resumed()
        text = io.StringIO()
        writer = csv.writer(text, lineterminator="\n")
        for now, digest in rows:
            if now < self._last - _JITTER_S:
                self._flush(text)
                self._set_aside()
            self._last = max(now, self._last)
            writer.writerow((f"{self._last:.3f}", self._device, digest.hex()))
        self._flush(text)

    def _flush(self, text: io.StringIO) -> None:
        """Append all of `text` or nothing, so that a full disk leaves no half line."""
        data = text.getvalue().encode("utf-8", "backslashreplace")
        text.seek(0)
        text.truncate()
        if not data:
            return
        descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            size = os.fstat(descriptor).st_size
            if size and size + len(data) > FILE_BYTES_MAX:
                self._path.replace(self._former)
                os.close(descriptor)
                descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
                size = 0
            data = data if size else _HEADING + data
            if os.write(descriptor, data) != len(data):
                os.ftruncate(descriptor, size)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        finally:
            os.close(descriptor)

    @property
    def _former(self) -> Path:
        return self._path.with_suffix(f".1{self._path.suffix}")

    def _set_aside(self) -> None:
        if self._path.exists():
            self._path.replace(self._former)
        self._last = 0.0

    def _resumed(self) -> float:
        """The time of the last row of an earlier run; what a power cut left behind it is cut off."""
        try:
            file = self._path.open("r+b")
        except FileNotFoundError:
            return 0.0
        with file:
            size = file.seek(0, os.SEEK_END)
            file.seek(0)
            if size and file.readline(len(_HEADING)) != _HEADING:
                raise OSError(errno.EEXIST, "another file is there")
            file.seek(max(0, size - _TAIL_BYTES))
            whole, _, torn = file.read().rpartition(b"\n")
            file.truncate(size - len(torn))
        last = whole.rpartition(b"\n")[2]
        if last in (b"", _HEADING.strip()):
            return 0.0
        try:
            return float(last.partition(b",")[0])
        except ValueError:  # a power cut left more than a line
            self._set_aside()
            return 0.0
