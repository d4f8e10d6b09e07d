"""Estimates whether a cloud lookup is faster than encoding locally.

Every miss costs a WAN round trip. With hit ratio p, hit latency f, miss latency m and encoding time e, a lookup is
worthwhile if hits save more time than misses cost:

    p · (e - f)  >  (1 - p) · m

Over a 40 ms WAN, this almost never holds for a camera that encodes in 60 ms. For one that needs 3 s, one hit in 75 is
enough. Estimates decay toward their priors with a half-life of ten minutes, so a cloud that was slow or empty is
eventually tried again.
"""

from __future__ import annotations

import math

# The priors assume a typical WAN round trip, plus 151 KB at 20 Mbit/s for a hit.
PRIOR_HIT_RATIO = 0.5
PRIOR_MISS_S = 0.08
PRIOR_HIT_S = 0.15
HALF_LIFE_S = 600.0
# The weight of a new sample in each moving average. Latency changes much faster than the cloud's contents.
_TIME_WEIGHT = 0.25
_HITS_WEIGHT = 0.05


class CloudCostModel:
    """Tracks moving averages of the cloud's hit ratio and latency."""

    def __init__(self) -> None:
        self._hit_ratio = _DecayingAverage(PRIOR_HIT_RATIO)
        self._hit_s = _DecayingAverage(PRIOR_HIT_S)
        self._miss_s = _DecayingAverage(PRIOR_MISS_S)

    def record_response(self, now: float, seconds: float, *, is_hit: bool) -> None:
        """Record a hit or miss that took `seconds`."""
        self._hit_ratio.add(now, float(is_hit), _HITS_WEIGHT)
        (self._hit_s if is_hit else self._miss_s).add(now, seconds, _TIME_WEIGHT)

    def record_timeout(self, now: float, seconds: float) -> None:
        """Record a request abandoned after `seconds`, which is a lower bound on its latency."""
        for average in (self._hit_s, self._miss_s):
            if average.value_at(now) < seconds:
                average.add(now, seconds, _TIME_WEIGHT)

    def miss_latency_s(self, now: float) -> float:
        """Return the expected latency of a miss."""
        return self._miss_s.value_at(now)

    def should_query(self, now: float, encode_s: float, *, is_known: bool = False) -> bool:
        """Return whether a lookup is expected to beat encoding in `encode_s`. `is_known` means a certain hit."""
        hits = 1.0 if is_known else self._hit_ratio.value_at(now)
        return hits * (encode_s - self._hit_s.value_at(now)) > (1 - hits) * self._miss_s.value_at(now)


class _DecayingAverage:
    """An exponential moving average that decays toward its prior between samples."""

    def __init__(self, prior: float) -> None:
        self._prior = prior
        self._value = prior
        self._updated_at = 0.0

    def value_at(self, now: float) -> float:
        """Return the decayed average at time `now`."""
        return self._prior + (self._value - self._prior) * math.pow(0.5, max(0.0, now - self._updated_at) / HALF_LIFE_S)

    def add(self, now: float, value: float, weight: float) -> None:
        """Blend a sample into the average with the given weight."""
        before = self.value_at(now)
        self._value = before + weight * (value - before)
        self._updated_at = now
