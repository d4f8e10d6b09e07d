"""Counts the hits that this device owes to the others. This module does no I/O.

A replica usually arrives before the first request for it, which is then a memory hit. The tier of a hit therefore says
little about what the cluster adds. Instead, the first hit on each entry that came from a peer is counted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ..eviction.key_flags import KeyFlags

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ...protocol.payload import Payload
    from .savings import SavingsMeter


class PeerHits:
    """Flags the entries that came from a peer until their first hit, whose value `savings` then records."""

    def __init__(self, savings: SavingsMeter, slots: int) -> None:
        self.savings = savings
        self.count = 0
        self._flags = KeyFlags(slots)
        self._uncounted = 0

    def flag(self, key: bytes) -> None:
        self._uncounted += self._flags.add(key)

    def unflag(self, key: bytes) -> None:
        if self._flags.take(key):
            self._uncounted = max(0, self._uncounted - 1)

    def record_hits(self, keys: Sequence[bytes], count: int, payload: Payload | None = None) -> None:
        """Record `count` hits, of which `keys` are a sample.

        The keys outside a sample stay flagged, so later passes over them would count again. The number of entries that
        have arrived limits that error.
        """
        if not self._uncounted or not (first := list(filter(self._flags.take, keys))):
            return
        estimate = min(round(len(first) * count / len(keys)), self._uncounted)
        self._uncounted -= estimate
        self.count += estimate
        if payload is None:
            self.savings.record_sample(first, estimate)
        else:
            self.savings.record(first[0], estimate, payload)
