"""A CSV log of which images were requested and when, for `edgecache-sim` to replay.

Requests only append a row in memory. A background thread writes the rows, so a slow or full disk loses rows but never
delays a request.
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

from ..common.escaping import csv_cell

FILE_BYTES_MAX = 64 * 1024 * 1024
"""About 700,000 requests. A larger file is rotated to `NAME.1.csv`, replacing the previous one."""
ROWS_MAX = 65_536
MISSED_MAX = 4096
WRITE_INTERVAL_S = 1.0
CLOSE_TIMEOUT_S = 2.0
_CSV_HEADER = b"time,device,digest\n"
# Clock corrections cause small backward steps. After a larger jump, the log is rotated to keep each file in order.
_JITTER_S = 60.0
_TAIL_BYTES = 4096

_log = logging.getLogger(__name__)


class AccessLog:
    """Buffers one device's accesses and appends them to a file between `start` and `close`."""

    def __init__(self, path: Path, device: str, clock: Callable[[], float] = time.time) -> None:
        self._path = path
        self._device = csv_cell(device)
        self._clock = clock
        self._rows: deque[tuple[float, bytes]] = deque(maxlen=ROWS_MAX)  # Drops the oldest rows if the disk stalls.
        self._missed: OrderedDict[bytes, None] = OrderedDict()
        self._last: float | None = None  # The timestamp of the file's last row, once known.
        self._is_failing = False
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._write_loop, name="access log", daemon=True)

    # -- requests -------------------------------------------------------------------------------------------------

    def record_requests(self, digests: Iterable[bytes]) -> None:
        """Record that a client requested the features of these images."""
        now = self._clock()
        self._rows.extend((now, digest) for digest in digests)

    def record_misses(self, digests: Iterable[bytes]) -> None:
        """Record cache misses, so that the uploads that follow them are not logged as new requests."""
        self._missed.update(dict.fromkeys(digests))
        while len(self._missed) > MISSED_MAX:
            self._missed.popitem(last=False)

    def record_upload(self, digest: bytes) -> None:
        """Record an image upload as a request, unless it follows a miss for the same image."""
        if digest in self._missed:
            del self._missed[digest]
        else:
            self.record_requests([digest])

    # -- the file -------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the thread that writes buffered rows once per second."""
        self._thread.start()

    def close(self) -> None:
        """Stop the writer thread, waiting up to `CLOSE_TIMEOUT_S` for it to write the remaining rows."""
        self._closing.set()
        if self._thread.is_alive():
            self._thread.join(CLOSE_TIMEOUT_S)

    def _write_loop(self) -> None:
        """Write the buffered rows every `WRITE_INTERVAL_S`, and once more after `close`."""
        while not self._closing.wait(WRITE_INTERVAL_S):
            self.write()
        self.write()

    def write(self) -> None:
        """Append the buffered rows to the file. On failure, drop them and log one warning per outage."""
        rows = [self._rows.popleft() for _ in range(len(self._rows))]
        if not rows:
            return
        try:
            self._append(rows)
        except OSError as error:
            if not self._is_failing:
                _log.warning("access log %s: %s: some requests were not logged", self._path, error.strerror or error)
            self._is_failing = True
        else:
            self._is_failing = False

    def _append(self, rows: Iterable[tuple[float, bytes]]) -> None:
        """Write (time, digest) rows with non-decreasing timestamps, rotating the file if the clock jumped back."""
        if self._last is None:
            self._last = self._recover()
        text = io.StringIO()
        writer = csv.writer(text, lineterminator="\n")
        for now, digest in rows:
            if now < self._last - _JITTER_S:
                self._flush(text)
                self._rotate()
            self._last = max(now, self._last)
            writer.writerow((f"{self._last:.3f}", self._device, digest.hex()))
        self._flush(text)

    def _flush(self, text: io.StringIO) -> None:
        """Append and clear `text`, rotating a full file. A short write is rolled back to avoid a partial line."""
        data = text.getvalue().encode("utf-8", "backslashreplace")
        text.seek(0)
        text.truncate()
        if not data:
            return
        descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
        try:
            size = os.fstat(descriptor).st_size
            if size and size + len(data) > FILE_BYTES_MAX:
                self._path.replace(self._rotated_path)
                os.close(descriptor)
                descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)
                size = 0
            data = data if size else _CSV_HEADER + data
            if os.write(descriptor, data) != len(data):
                os.ftruncate(descriptor, size)
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        finally:
            os.close(descriptor)

    @property
    def _rotated_path(self) -> Path:
        return self._path.with_suffix(f".1{self._path.suffix}")

    def _rotate(self) -> None:
        """Rename the log to `NAME.1.csv`, replacing any previous one, and reset the last timestamp."""
        if self._path.exists():
            self._path.replace(self._rotated_path)
        self._last = 0.0

    def _recover(self) -> float:
        """Truncate any partial line left by a power failure and return the last row's timestamp, or 0."""
        try:
            file = self._path.open("r+b")
        except FileNotFoundError:
            return 0.0
        with file:
            size = file.seek(0, os.SEEK_END)
            file.seek(0)
            if size and file.readline(len(_CSV_HEADER)) != _CSV_HEADER:
                raise OSError(errno.EEXIST, "the file exists and is not an access log")
            file.seek(max(0, size - _TAIL_BYTES))
            whole, _, torn = file.read().rpartition(b"\n")
            file.truncate(size - len(torn))
        last = whole.rpartition(b"\n")[2]
        if last in (b"", _CSV_HEADER.strip()):
            return 0.0
        try:
            return float(last.partition(b",")[0])
        except ValueError:  # More than the last line is damaged.
            self._rotate()
            return 0.0
