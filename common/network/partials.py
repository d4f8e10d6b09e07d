"""Stores the prefixes of interrupted payload transfers so that they can be resumed from any replica.

A payload starts with a checksum of its entire contents (`protocol/payload.py`). A retry includes that checksum and the
number of bytes already received. A peer with the same payload sends only the remainder. A peer with a different
payload, or one that runs an older release, sends its payload in full.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

from ...protocol.connection import BLOB_BYTES_MAX
from ...protocol.frames import Buffer
from ...protocol.messages import Begun
from ...protocol.payload import SAME_BYTES

# A shorter prefix is cheap to fetch again: 5 ms at 100 Mbit/s.
PARTIAL_BYTES_MIN = 64 * 1024
PARTIALS_BYTES_MAX = 64 * 1024 * 1024
PARTIALS_MEMORY_SHARE = 1 / 8
# A caller that still wants the payload retries within this time.
PARTIAL_S = 60.0


@dataclass(frozen=True, slots=True)
class _Partial:
    data: bytes
    since: float


class Partials:
    """A size-bounded table of payload prefixes by key, which evicts the oldest first."""

    def __init__(self, bytes_max: int = PARTIALS_BYTES_MAX) -> None:
        self.nbytes = 0
        self._bytes_max = bytes_max
        self._partials: OrderedDict[bytes, _Partial] = OrderedDict()

    @classmethod
    def beside(cls, memory_bytes: int) -> Partials:
        """Create a table sized for a node whose memory tier holds `memory_bytes`."""
        return cls(min(PARTIALS_BYTES_MAX, int(memory_bytes * PARTIALS_MEMORY_SHARE)))

    def __len__(self) -> int:
        return len(self._partials)

    def keep(self, now: float, key: bytes, start: int, came: Buffer) -> None:
        """Store a copy of the bytes `received` by an interrupted transfer of `key` that began at offset `start`."""
        existing = self._partials.get(key)
        prefix = existing.data[:start] if existing is not None else b""
        size = start + len(came)
        if len(prefix) < start or not PARTIAL_BYTES_MIN <= size <= self._bytes_max:
            return
        if existing is not None and start and size <= len(existing.data):
            return
        self.forget(key)
        self._partials[key] = _Partial(b"".join((prefix, came)), now)
        self.nbytes += size
        self._bound(now)

    def begun(self, now: float, key: bytes) -> Begun | None:
        """Return the size and checksum of the stored prefix of `key` for use in a request, or None if there is none."""
        self._bound(now)
        prefix = self._partials.get(key)
        return Begun(len(prefix.data), prefix.data[:SAME_BYTES]) if prefix is not None else None

    def whole(self, key: bytes, start: int, rest: Buffer) -> Buffer | None:
        """Join the first `start` stored bytes of `key` with `rest` and return the complete payload.

        Returns None if the prefix is missing or too short, or if the result would be too large. The caller must verify
        the checksum, because the prefix may belong to a different payload.
        """
        if not start:
            return rest
        prefix = self._partials.get(key)
        if prefix is None or len(prefix.data) < start or start + len(rest) > BLOB_BYTES_MAX:
            return None
        return b"".join((memoryview(prefix.data)[:start], rest))

    def forget(self, key: bytes) -> None:
        """Discard the stored prefix of `key`, if any."""
        if (prefix := self._partials.pop(key, None)) is not None:
            self.nbytes -= len(prefix.data)

    def _bound(self, now: float) -> None:
        """Evict expired prefixes, and the oldest ones while the table is over its size limit."""
        while self._partials:
            oldest, prefix = next(iter(self._partials.items()))
            if self.nbytes <= self._bytes_max and now - prefix.since <= PARTIAL_S:
                return
            self.forget(oldest)

    def check(self) -> None:
        """Assert that the byte count matches the contents and is within the limit."""
        assert self.nbytes == sum(len(prefix.data) for prefix in self._partials.values()) <= self._bytes_max
