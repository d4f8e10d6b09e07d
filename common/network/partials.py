"""Beginnings of payloads whose transfer broke, so that any holder can send just the rest. Pure.

A payload begins with the checksum of all of it (`protocol/payload.py`). A node that asks again sends that checksum and
the length it has. A holder of the same payload sends the rest; one with another payload, or of an older release, sends
all of its own.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

from ...protocol.connection import BLOB_BYTES_MAX
from ...protocol.frames import Buffer
from ...protocol.messages import Begun
from ...protocol.payload import SAME_BYTES

# A shorter part is fetched again at once: 5 ms at 100 Mbit/s.
PARTIAL_BYTES_MIN = 64 * 1024
PARTIALS_BYTES_MAX = 64 * 1024 * 1024
PARTIALS_MEMORY_SHARE = 1 / 8
# Callers that still want the payload ask again sooner.
PARTIAL_S = 60.0


@dataclass(frozen=True, slots=True)
class _Partial:
    data: bytes
    since: float


class Partials:
    """The beginnings of payloads, by key; bounded, the oldest go first."""

    def __init__(self, bytes_max: int = PARTIALS_BYTES_MAX) -> None:
        self.nbytes = 0
        self._bytes_max = bytes_max
        self._partials: OrderedDict[bytes, _Partial] = OrderedDict()

    @classmethod
    def beside(cls, memory_bytes: int) -> Partials:
        """Partials with the bound that suits a node with `memory_bytes` of features."""
        return cls(min(PARTIALS_BYTES_MAX, int(memory_bytes * PARTIALS_MEMORY_SHARE)))

    def __len__(self) -> int:
        return len(self._partials)

    def keep(self, now: float, key: bytes, start: int, came: Buffer) -> None:
        """Keep a copy of `came`: a transfer of `key` that started at byte `start` broke after it."""
        held = self._partials.get(key)
        before = held.data[:start] if held is not None else b""
        size = start + len(came)
        if len(before) < start or not PARTIAL_BYTES_MIN <= size <= self._bytes_max:
            return
        if held is not None and start and size <= len(held.data):
            return
        self.forget(key)
        self._partials[key] = _Partial(b"".join((before, came)), now)
        self.nbytes += size
        self._bound(now)

    def begun(self, now: float, key: bytes) -> Begun | None:
        """The description of this node's part of `key`, to send to a holder."""
        self._bound(now)
        held = self._partials.get(key)
        return Begun(len(held.data), held.data[:SAME_BYTES]) if held is not None else None

    def whole(self, key: bytes, start: int, rest: Buffer) -> Buffer | None:
        """The payload of `key`, of which a holder sent the part from `start`; None if that part does not fit ours.

        Not checked: the beginning may be another payload's.
        """
        if not start:
            return rest
        held = self._partials.get(key)
        if held is None or len(held.data) < start or start + len(rest) > BLOB_BYTES_MAX:
            return None
        return b"".join((memoryview(held.data)[:start], rest))

    def forget(self, key: bytes) -> None:
        """Drop the part: the payload is here whole, or the part belonged to no payload."""
        if (held := self._partials.pop(key, None)) is not None:
            self.nbytes -= len(held.data)

    def _bound(self, now: float) -> None:
        while self._partials:
            oldest, held = next(iter(self._partials.items()))
            if self.nbytes <= self._bytes_max and now - held.since <= PARTIAL_S:
                return
            self.forget(oldest)

    def check(self) -> None:
        """Assert that the bookkeeping agrees with the contents."""
        assert self.nbytes == sum(len(held.data) for held in self._partials.values()) <= self._bytes_max
