"""Decides from measured latencies whether a cloud lookup can beat the local encoder.

The encoder runs during the lookup, so a miss costs no time. A download that loses that race wastes an entry's bytes,
which a metered link pays for. The node therefore asks the cloud unless its latest responses were all too slow.
"""

from __future__ import annotations

import math
import statistics
from collections import deque

SAMPLES = 3  # One slow response may have had to connect, or to load a library's index.
# A cloud that loses is measured again after this time.
SAMPLE_INTERVAL_S = 60.0


class _Latencies:
    def __init__(self) -> None:
        self.samples: deque[float] = deque(maxlen=SAMPLES)
        self._sampled_at = -math.inf

    def add(self, now: float, seconds: float) -> None:
        self.samples.append(seconds)
        self._sampled_at = now

    def lose_to(self, now: float, encode_s: float) -> bool:
        is_measured = len(self.samples) == SAMPLES and now - self._sampled_at < SAMPLE_INTERVAL_S
        return is_measured and min(self.samples) >= encode_s


class CloudCostModel:
    """Tracks the latest latencies of the cloud's hits and misses."""

    def __init__(self) -> None:
        self._hits, self._misses = _Latencies(), _Latencies()

    def record_response(self, now: float, seconds: float, *, is_hit: bool) -> None:
        """Record the lookup of an entry. Listings and other requests say little about those."""
        (self._hits if is_hit else self._misses).add(now, seconds)

    @property
    def miss_latency_s(self) -> float:
        """The expected latency of a miss. It is infinite until measured, so that no encode waits for it."""
        return statistics.median(self._misses.samples or self._hits.samples or [math.inf])

    def should_query(self, now: float, encode_s: float, *, is_known: bool = False) -> bool:
        """Return whether a lookup may beat encoding in `encode_s`. `is_known` means a certain hit."""
        if self._hits.lose_to(now, encode_s):
            return False
        return is_known or not self._misses.lose_to(now, encode_s)
