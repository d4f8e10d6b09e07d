"""A CSV log of each request's time, device, image, encoder and entry size, for `edgecache-sim` to replay.

Requests only append a row in memory. A background thread writes the rows, so a slow or full disk loses rows but never
delays a request.
"""

from __future__ import annotations

import csv
import errno
import io
import logging
import os
import shutil
import tempfile
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from ...common.bounded_dict import BoundedDict
from ...common.escaping import csv_cell
from ...protocol.bookkeeping import is_request, read_record_kind, reveals_miss
from ...protocol.function_encoders import ORIGIN_NOTE, holds_calls
from ...protocol.keys import FINGERPRINT_DIGITS_MIN, EncoderIdentity
from ...protocol.payload import PAYLOAD_BYTES_MAX, Payload
from ..tiers.memory import arena

FILE_BYTES_MAX = 64 * 1024 * 1024
"""About 400,000 requests. A larger file is rotated to `NAME.1.csv`, replacing the previous one."""
ROWS_MAX = 65_536
MISSED_MAX = 4096
WRITE_INTERVAL_S = 1.0
SIZE_WAIT_S = 5.0
"""The size of a missed entry is known only after inference. Its row waits this long, and is then written without."""
CLOSE_TIMEOUT_S = 2.0
_CSV_HEADER = b"time,device,digest,encoder,entry_bytes,node_id\n"
_OLD_CSV_HEADERS = b"time,device,digest\n", b"time,device,digest,encoder\n", b"time,device,digest,encoder,entry_bytes\n"
_COPY_BYTES = 256 * 1024
# Clock corrections cause small backward steps. After a larger jump, the log is rotated to keep each file in order.
_JITTER_S = 60.0
_TAIL_BYTES = 4096

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _EntrySize:
    """The size of a payload, or 0 until it is known. All rows that wait for the same entry share one instance."""

    nbytes: int = 0


_Row = tuple[float, bytes, EncoderIdentity, _EntrySize]


class AccessRecorder:
    """Turns one node's requests into rows of its `AccessLog`."""

    def __init__(self, log: AccessLog, size_of: Callable[[bytes], int]) -> None:
        """`size_of` returns the size of the entry that this node stores under a packed key, or 0."""
        self._log = log
        self._size_of = size_of
        self._missed: BoundedDict[bytes, None] = BoundedDict(MISSED_MAX)  # Packed keys.
        self._unsized: BoundedDict[bytes, _EntrySize] = BoundedDict(MISSED_MAX)  # By packed key.
        self._bookkeeping: deque[int] = deque(maxlen=MISSED_MAX)  # Sizes that no row includes yet.

    def record_requests(self, digests: Iterable[bytes], encoder: EncoderIdentity) -> None:
        """Record that a client requested the features of these images."""
        if is_request(encoder, None):
            for digest in digests:
                self._log.add_row(digest, encoder, self._find_size(digest + encoder.digest))

    def _find_size(self, key: bytes) -> _EntrySize:
        if nbytes := self._size_of(key):
            return _EntrySize(nbytes)
        size = self._unsized.setdefault(key, _EntrySize())
        return size

    def record_size(self, key: bytes, nbytes: int) -> None:
        """Complete the rows of an entry that this node did not have when it was requested."""
        if nbytes and (size := self._unsized.pop(key, None)) is not None:
            size.nbytes = nbytes

    def on_store_change(self, key: bytes) -> None:
        """Record the size of `key` if a logged request is still waiting for it."""
        if key in self._unsized:
            self.record_size(key, self._size_of(key))

    def record_misses(self, digests: Sequence[bytes], encoder: EncoderIdentity) -> None:
        """Record requests that missed. The uploads that follow them are not logged as new requests."""
        if holds_calls(encoder):  # See `record_fill`.
            return
        self.record_requests(digests, encoder)
        self._missed.update(dict.fromkeys(digest + encoder.digest for digest in digests))

    def record_fill(self, payload: Payload) -> None:
        """Record the miss of a cached function with several arguments when its result arrives.

        The lookup that missed may have been for the image's secret. A replay could not match that with later hits.
        A new secret gets no row. Its memory is added to the size of the next result, so that a replay accounts for it.
        """
        key = payload.key
        if reveals_miss(payload):
            nbytes = payload.nbytes + (self._bookkeeping.popleft() if self._bookkeeping else 0)
            self._log.add_row(key.digest, key.encoder, _EntrySize(min(nbytes, PAYLOAD_BYTES_MAX)))
        elif read_record_kind(key.encoder, payload) not in (None, ORIGIN_NOTE):  # An origin belongs to no result.
            self._bookkeeping.append(payload.nbytes + arena.ENTRY_BYTES)

    def record_upload(self, digest: bytes, encoder: EncoderIdentity) -> None:
        """Record an image upload as a request, unless it follows a miss for the same image and encoder."""
        if (key := digest + encoder.digest) in self._missed:
            del self._missed[key]
        else:
            self.record_requests([digest], encoder)


class AccessLog:
    """Buffers one device's accesses and appends them to a file between `start` and `close`."""

    def __init__(self, path: Path, device: str, clock: Callable[[], float] = time.time, *, node_id: str = "") -> None:
        """`device` is the node's name, which other devices may share, so each row also has the `node_id`."""
        self._path = path
        self._device = csv_cell(device)
        self._node_id = node_id
        self._clock = clock
        self._rows: deque[_Row] = deque(maxlen=ROWS_MAX)  # Drops the oldest rows if the disk stalls.
        self._last: float | None = None  # The timestamp of the file's last row, once known.
        self._is_failing = False
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._write_loop, name="access log", daemon=True)

    def add_row(self, digest: bytes, encoder: EncoderIdentity, size: _EntrySize) -> None:
        self._rows.append((self._clock(), digest, encoder, size))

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
            self.write(SIZE_WAIT_S)
        self.write()

    def write(self, size_wait_s: float = 0.0) -> None:
        """Append the buffered rows to the file. On failure, drop them and log one warning per outage.

        Writing stops at the first row that has no size and is younger than `size_wait_s`.
        """
        rows, now = [], self._clock()
        for _ in range(len(self._rows)):
            requested_at, _digest, _encoder, size = self._rows[0]
            if not size.nbytes and 0 <= now - requested_at < size_wait_s:
                break
            rows.append(self._rows.popleft())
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

    def _append(self, rows: Iterable[_Row]) -> None:
        """Write rows with non-decreasing timestamps, rotating the file if the clock jumped back."""
        if self._last is None:
            self._last = self._recover()
        text = io.StringIO()
        writer = csv.writer(text, lineterminator="\n")
        for now, digest, encoder, size in rows:
            if now < self._last - _JITTER_S:
                self._flush(text)
                self._rotate()
            self._last = max(now, self._last)
            name = csv_cell(_format_encoder(encoder))
            writer.writerow((f"{self._last:.3f}", self._device, digest.hex(), name, size.nbytes or "", self._node_id))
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
        """Prepare an existing log for appending, and return its last timestamp, or 0.

        A power failure may have left a partial line, and the log of an earlier release lacks the last columns.
        """
        try:
            file = self._path.open("r+b")
        except FileNotFoundError:
            return 0.0
        with file:
            size = file.seek(0, os.SEEK_END)
            file.seek(0)
            if (header := file.readline(len(_CSV_HEADER))) not in (b"", _CSV_HEADER, *_OLD_CSV_HEADERS):
                raise OSError(errno.EEXIST, "the file exists and is not an access log")
            file.seek(max(0, size - _TAIL_BYTES))
            whole, _, torn = file.read().rpartition(b"\n")
            file.truncate(size - len(torn))
        if header in _OLD_CSV_HEADERS:
            self._upgrade()
        last = whole.rpartition(b"\n")[2]
        if not last or last.startswith(b"time,"):
            return 0.0
        try:
            return float(last.partition(b",")[0])
        except ValueError:  # More than the last line is damaged.
            self._rotate()
            return 0.0

    def _upgrade(self) -> None:
        """Give an older log the missing columns, so that it remains one table for spreadsheets and pandas."""
        try:
            _add_columns(self._path.resolve())
        except OSError:  # There is no room for a copy. The simulator also accepts a second header.
            self._flush(io.StringIO(_CSV_HEADER.decode()))


def _add_columns(path: Path) -> None:
    """Atomically replace a log with a copy that has the current header and empty new cells in each row."""
    descriptor, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as copy, path.open("rb") as original:
            line_end = b"," * (_CSV_HEADER.count(b",") - original.readline().count(b",")) + b"\n"
            copy.write(_CSV_HEADER)
            while chunk := original.read(_COPY_BYTES):
                copy.write(chunk.replace(b"\n", line_end))
            copy.flush()
            os.fsync(copy.fileno())
        shutil.copymode(path, temporary)
        os.replace(temporary, path)
    finally:
        Path(temporary).unlink(missing_ok=True)


def _format_encoder(encoder: EncoderIdentity) -> str:
    """Return a `NAME@VERSION` that is the same on every node, and differs between models with different weights."""
    return str(encoder) if encoder.is_declared else f"{encoder.name}@{encoder.version_with(FINGERPRINT_DIGITS_MIN)}"
