"""Adds up the inference time that cache hits have saved.

A hit is worth the time recorded in its entry's note, as cached models and functions write it, or else the mean time of
its encoder. Parsing a note costs more than serving a hit, so only the first hits between settlements are sampled.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...protocol.errors import CorruptPayload
from ...protocol.keys import DIGEST_BYTES
from ...protocol.links import is_pseudo_encoder
from ...protocol.monitoring import INFERENCE_TIMES_MAX, read_compute_s

if TYPE_CHECKING:
    from ...protocol.payload import Payload
    from .inference_times import InferenceTimes

SAMPLES_MAX = 32
BACKLOG_MAX = 4096
KEYS_MAX = 256  # The number of keys examined to divide a backlog among its encoders.


@dataclass(slots=True)
class _Account:
    """An encoder's unsettled hits, and the times found in the notes of the sampled ones."""

    hits: float = 0
    sampled: int = 0
    times_s: list[float] = field(default_factory=list)


class SavingsMeter:
    """Prices hits. Those of an encoder whose time is unknown are credited once it is known."""

    def __init__(self, times: InferenceTimes, peek: Callable[[bytes], Payload | None]) -> None:
        self.backlog: list[bytes] = []
        """The keys of memory hits, which the fast paths only append."""
        self._times = times
        self._peek = peek
        self._saved_s = 0.0
        self._accounts: dict[bytes, _Account] = {}

    def record(self, key: bytes, hits: float = 1, payload: Payload | None = None) -> None:
        """Record `hits` on entries like `key`. `payload` defaults to the one in memory."""
        if (account := self._accounts.get(key[DIGEST_BYTES:])) is None:
            if len(self._accounts) >= INFERENCE_TIMES_MAX:
                del self._accounts[next(iter(self._accounts))]
            account = self._accounts[key[DIGEST_BYTES:]] = _Account()
        account.hits += hits
        if account.sampled < SAMPLES_MAX and (payload := payload or self._peek(key)) is not None:
            account.sampled += 1
            with suppress(CorruptPayload):
                seconds = 0.0 if is_pseudo_encoder(payload.key.encoder) else read_compute_s(payload.note())
                if seconds is not None:
                    account.times_s.append(seconds)

    def record_sample(self, keys: Sequence[bytes], hits: int) -> None:
        """Record `hits` in memory, of which `keys` are representative."""
        keys = keys[:: len(keys) // KEYS_MAX | 1]  # An even stride would skip one of two alternating models.
        for key in keys:
            self.record(key, hits / len(keys))

    def drain(self) -> None:
        self.record_sample(self.backlog, len(self.backlog))
        self.backlog.clear()

    def settle(self) -> float:
        """Credit the hits that have a price, and return the total in seconds, which never decreases."""
        self.drain()
        for encoder, account in list(self._accounts.items()):
            price_s = sum(account.times_s) / len(account.times_s) if account.times_s else self._times.get(encoder)
            account.sampled = 0
            if price_s is not None:
                self._saved_s += account.hits * price_s
                del self._accounts[encoder]
        return self._saved_s

    @property
    def unsettled(self) -> set[bytes]:
        """The encoders whose hits have not been credited yet."""
        return set(self._accounts)
