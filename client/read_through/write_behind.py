"""Stores computed features after the call that produced them has returned."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from ..requests.puts import PutRequest

# Writes wait this long so that they overlap with the next inference, and not with the lookup that precedes it.
LINGER_S = 0.003
# Starting a thread costs the caller 0.1 ms, so the thread polls this many times before it exits.
IDLE_POLLS_MAX = 4
# Beyond either limit, the caller stores its own features, which applies backpressure.
PENDING_MAX = 1024
PENDING_BYTES_MAX = 256 * 1024 * 1024
# A healthy node acknowledges a fill within milliseconds. The rest is for large results and busy devices.
WAIT_TIMEOUT_S = 2.0


class WriteBehind:
    """A bounded, thread-safe queue of cache fills. The process waits at exit for the thread that sends them."""

    def __init__(self, send: Callable[[list[PutRequest]], None]) -> None:
        self.pending: dict[tuple[str | bytes, str | None, str | None], PutRequest] = {}
        """The unacknowledged fills, by digest, encoder and version."""
        self._send = send
        self._nbytes = 0
        self._lock = threading.Lock()  # Guards `pending`, its size and the flags.
        self._flushed = threading.Condition(self._lock)
        self._sending = threading.Lock()
        self._is_polling = False
        self._is_overdue = False
        self._is_closed = False
        self._wake = threading.Event()

    def offer(self, fills: Sequence[PutRequest]) -> bool:
        """Queue all `fills`, or return False if the caller must send them."""
        entries = {(fill.digest, fill.options.encoder, fill.options.version): fill for fill in fills}
        nbytes = sum(fill.input_bytes for fill in entries.values())
        with self._lock:
            is_full = len(self.pending) + len(entries) > PENDING_MAX or self._nbytes + nbytes > PENDING_BYTES_MAX
            if is_full or self._is_closed or not self.pending.keys().isdisjoint(entries):
                return False
            if not self._is_polling:
                try:
                    threading.Thread(target=self._poll, name="edgecache write-behind", daemon=False).start()
                except RuntimeError:  # The interpreter is shutting down.
                    return False
                self._is_polling = True
            self.pending.update(entries)
            self._nbytes += nbytes
        return True

    def flush(self) -> None:
        """Block until every fill queued so far has been acknowledged or has failed."""
        with self._sending:
            with self._lock:
                entries = dict(self.pending)
            try:
                if entries:
                    self._send(list(entries.values()))
            finally:
                with self._lock:
                    for key in entries:
                        self._nbytes -= self.pending.pop(key).input_bytes
                    self._is_overdue = False
                    self._flushed.notify_all()

    def wait(self) -> None:
        """Have the queued fills sent now, and wait up to `WAIT_TIMEOUT_S` for their outcome.

        After a timeout, no caller waits until that transfer has ended, so a hung node costs only one.
        """
        with self._lock:
            if self._is_overdue or not self.pending:
                return
            keys = list(self.pending)
            self._wake.set()
            if not self._flushed.wait_for(lambda: self.pending.keys().isdisjoint(keys), WAIT_TIMEOUT_S):
                self._is_overdue = True

    def close(self) -> None:
        """Stop accepting fills and flush the queue."""
        with self._lock:
            self._is_closed = True
        self._wake.set()
        self.flush()

    def _poll(self) -> None:
        idle_polls = 0
        try:
            while not self._is_closed:
                self._wake.wait(LINGER_S)
                self._wake.clear()
                with self._lock:
                    idle_polls = 0 if self.pending else idle_polls + 1
                    if self._is_closed or idle_polls >= IDLE_POLLS_MAX:
                        self._is_polling = False
                        return
                self.flush()
        except BaseException:
            self._is_closed = True  # Callers now store their own features.
            raise
