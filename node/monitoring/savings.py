"""Adds up each encoder's hits and the inference time that they have saved.

A hit is worth the time recorded in its entry's note, as cached models and functions write it, or else the mean time of
its encoder. Parsing a note costs more than serving a hit, so only the first hits between settlements are sampled.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...protocol.errors import CorruptPayload
from ...protocol.keys import DIGEST_BYTES, EncoderIdentity
from ...protocol.links import is_pseudo_encoder
from ...protocol.monitoring import ENCODER_ROWS_MAX, INFERENCE_TIMES_MAX, read_compute_s
from ..tiers.tier import split_by_encoder

if TYPE_CHECKING:
    from ...protocol.payload import Payload
    from .inference_times import InferenceTimes

SAMPLES_MAX = 32
BACKLOG_MAX = 4096
KEYS_MAX = 64  # About this many keys represent each encoder in a backlog.


@dataclass(slots=True)
class EncoderTotal:
    """An encoder's hits since startup. `encoder` is None until one of their entries has been seen."""

    encoder: EncoderIdentity | None = None
    hits: float = 0
    saved_s: float = 0
    is_priced: bool = False


@dataclass(slots=True)
class _Account:
    """An encoder's unsettled hits, and the times found in the notes of the sampled ones."""

    total: EncoderTotal
    hits: float = 0
    sampled: int = 0
    times_s: list[float] = field(default_factory=list)


class SavingsMeter:
    """Prices hits. Those of an encoder whose time is unknown are credited once it is known."""

    def __init__(self, times: InferenceTimes, peek: Callable[[bytes], Payload | None]) -> None:
        self.backlog: list[bytes] = []
        """The keys of memory hits, which the fast paths only append."""
        self.totals: dict[bytes, EncoderTotal] = {}
        """The `ENCODER_ROWS_MAX` most recently hit encoders, by digest. Call `settle` first."""
        self._times = times
        self._peek = peek
        self._saved_s = 0.0
        self._accounts: dict[bytes, _Account] = {}

    def record(self, key: bytes, hits: float = 1, payload: Payload | None = None) -> None:
        """Record `hits` on entries like `key`. `payload` defaults to the one in memory."""
        account = self._accounts.get(key[DIGEST_BYTES:]) or self._open_account(key[DIGEST_BYTES:])
        if account.sampled < SAMPLES_MAX and (payload := payload or self._peek(key)):
            account.sampled += 1
            account.total.encoder = encoder = payload.key.encoder
            with suppress(CorruptPayload):
                if (seconds := 0.0 if is_pseudo_encoder(encoder) else read_compute_s(payload.note())) is not None:
                    account.times_s.append(seconds)
        account.hits += hits
        account.total.hits += hits

    def _open_account(self, encoder: bytes) -> _Account:
        total = self.totals[encoder] = self.totals.pop(encoder, EncoderTotal())
        if len(self.totals) > ENCODER_ROWS_MAX:
            del self.totals[next(iter(self.totals))]
        if len(self._accounts) >= INFERENCE_TIMES_MAX:
            del self._accounts[next(iter(self._accounts))]
        account = self._accounts[encoder] = _Account(total)
        return account

    def record_sample(self, keys: Sequence[bytes], hits: int) -> None:
        """Record `hits` in memory, and divide them among encoders as `keys` are divided."""
        for indexes in split_by_encoder(keys) if keys else ():
            # An even stride would skip one of two alternating kinds of entry.
            sampled = indexes[:: len(indexes) // KEYS_MAX | 1].tolist()
            weight = hits * len(indexes) / len(keys) / len(sampled)
            for index in sampled:
                self.record(keys[index], weight)

    def drain(self) -> None:
        self.record_sample(self.backlog, len(self.backlog))
        self.backlog.clear()

    def settle(self) -> float:
        """Credit the hits that have a price, and return the total in seconds, which never decreases."""
        self.drain()
        for encoder, account in list(self._accounts.items()):
            price_s = sum(account.times_s) / len(account.times_s) if account.times_s else self._times.get(encoder)
            account.sampled = 0
            if not account.hits:
                del self._accounts[encoder]
            elif price_s is not None:
                self._saved_s += account.hits * price_s
                account.total.saved_s += account.hits * price_s
                account.total.is_priced = True
                del self._accounts[encoder]
        return self._saved_s

    @property
    def unsettled(self) -> set[bytes]:
        """The encoders whose hits have not been credited yet."""
        return set(self._accounts)
