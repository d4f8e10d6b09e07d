"""Measures how fast a peer delivers the entries that this node fetches from it. No I/O.

The time of one fetch includes its wait behind others, so the meter counts the bytes of the whole connection.
"""

from __future__ import annotations

import math
from typing import NamedTuple

SAMPLE_BYTES_MIN = 16 * 1024  # Smaller responses show only the round-trip time.
SAMPLE_TTL_S = 5.0
BYTES_PER_S_ASSUMED = 5e6  # Fair Wi-Fi.


class Flow(NamedTuple):
    """How the responses of one peer arrive. The defaults describe a peer without a connection."""

    bytes_per_s: float = BYTES_PER_S_ASSUMED
    received_bytes: int = 0
    moved_at: float = -math.inf
    """When a transfer last advanced."""
    is_sending: bool = False
    """Whether a response has partly arrived."""
    answered_up_to: float = -math.inf
    """When the newest of the fetches that the peer has answered began."""


class FetchMeter:
    """Follows the fetches of one connection. Each call takes the total that the connection has received."""

    def __init__(self) -> None:
        self._starts: dict[int, tuple[float, int]] = {}  # The time and the total at the start of each open stream.
        self._latest_bytes_per_s = BYTES_PER_S_ASSUMED
        self._peak_bytes_per_s = 0.0
        self._measured_at = -math.inf

    def begin(self, stream: int, now: float, received_bytes: int) -> None:
        self._starts[stream] = now, received_bytes

    def end(self, stream: int, now: float, received_bytes: int) -> None:
        """Record that a fetch was answered, failed or was canceled."""
        sample = self._measure(now, received_bytes)
        del self._starts[stream]
        if sample is not None:
            self._latest_bytes_per_s = sample
            self._peak_bytes_per_s = max(self._peak_bytes_per_s, sample)
            self._measured_at = now

    def bytes_per_s(self, now: float, received_bytes: int) -> float:
        """Return the speed of the open fetches, or else of the last one.

        A peer that has not sent lately may have recovered. It counts as fair Wi-Fi, unless it has never been that fast.
        """
        sample = self._measure(now, received_bytes)
        if sample is not None:
            return sample
        if now < self._measured_at + SAMPLE_TTL_S:
            return self._latest_bytes_per_s
        return max(self._latest_bytes_per_s, min(self._peak_bytes_per_s, BYTES_PER_S_ASSUMED))

    def _measure(self, now: float, received_bytes: int) -> float | None:
        """Return the speed since the oldest open fetch began, or None if too little has arrived."""
        began_at, received_before = next(iter(self._starts.values()), (now, 0))
        nbytes = received_bytes - received_before
        if now <= began_at or nbytes < SAMPLE_BYTES_MIN:
            return None
        return nbytes / (now - began_at)
