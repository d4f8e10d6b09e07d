"""Adaptive LRU-K, which selects the K with the best recent hit ratio."""

from __future__ import annotations

from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt

from .frequency_sketch import key_digest
from .importance import ImportanceModel
from .lru_k import LRUK
from .policy import NO_HINTS, EvictionHints, EvictionPolicy, Key
from .shadow import ShadowGroup

INITIAL_K = 2
K_MAX = 5

# With an adaptive K, a shorter correlated-reference period works better than it does for LRU-2. Mean hit ratio on four
# traces at three sizes: 0.4327 at 50% of the entries, 0.4350 at 25%, 0.4345 at 15% and 0.4342 at 10%.
CORRELATED_SHARE = 0.25

# The approximate size of each shadow cache. 256 entries perform as well as 2,048 (mean hit ratios of 0.4327 and 0.4322)
# in a third of the time.
SHADOW_ENTRIES = 256

# The weight of hits from one turnover ago. Values from 0.5 to 0.95 change the hit ratio by at most 0.0029.
DECAY_PER_TURNOVER = 0.8

# An entry with fewer than K accesses is evicted first unless its importance exceeds the mean by this factor.
PROTECTED_IMPORTANCE_MIN = 1.25


class AdaptiveLRUK(LRUK[Key]):
    """LRU-K with K chosen from 1 to 5 by shadow caches. Operations take amortized O(log n) time.

    The best K depends on the workload. K = 1 is LRU with a short grace period and adapts immediately to a scene change.
    K = 5 keeps only frequently requested entries and resists scans. One shadow cache per K runs on a sample of the keys
    (`shadow.py`), and once per turnover the K with the highest decayed hit count is selected.

    Entries are ordered by their K-th most recent access alone, rather than by Σ 1/age over all K. Using that sum to
    choose among the next 4 or 16 victims changed only one of twelve hit ratios by more than 0.002, and their mean by
    less than 0.0001. On its own, the sum is dominated by its most recent term and behaves like LRU.

    If the caller provides costs or sketches, the age of the K-th access is divided by the entry's importance
    (`importance.py`), so expensive or unusual entries stay longer. Without hints, that code does not run.
    """

    wants_sketches = True

    def __init__(self, capacity: int) -> None:
        super().__init__(INITIAL_K, CORRELATED_SHARE, k_max=K_MAX)
        factories = [partial(_make_lru_k, k) for k in range(1, K_MAX + 1)]
        self._shadows: ShadowGroup[Key] = ShadowGroup(capacity, factories, SHADOW_ENTRIES)
        self._turnover_at = 0
        self._importance: ImportanceModel[Key] | None = None  # Created when the first hint arrives.

    def hit(self, key: Key) -> None:
        """Record an access, and forward it to the shadow caches if `key` is sampled."""
        super().hit(key)
        if key in self._shadows.sampled:
            self._shadows.access((key,))

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add `key` as in LRU-K and offer it to the shadow caches.

        A cost or sketch hint enables importance weighting.
        """
        super().admit(key, size, hints)
        if self._importance is None and (hints.cost_ms is not None or hints.sketch is not None):
            self._importance = ImportanceModel(self._slots, self._last)
            self._reset_order()
        if self._importance is not None:
            self._importance.admit(self._slots.numbers[key], size, hints)
        self._shadows.admit(key, size, hints)

    def evict(self) -> Key:
        """Evict and return the LRU-K victim, first choosing K again if a turnover has passed."""
        if self._now >= self._turnover_at:
            self._choose_k()
        key = super().evict()
        self._shadows.record_eviction(key)
        return key

    def remove(self, key: Key) -> None:
        """Remove `key` and its history from this policy and the shadow caches."""
        super().remove(key)
        self._shadows.remove(key)

    def resize(self, capacity: int) -> None:
        """Scale the shadow caches to the new capacity."""
        self._shadows.resize(capacity)

    def check(self) -> None:
        """Assert the invariants of LRU-K, the shadow caches and the importance model."""
        super().check()
        self._shadows.check()
        if self._importance is not None:
            self._importance.check()

    def counters(self) -> dict[str, Any]:
        """Return the current K, its regret and, if hints were given, the importance weights.

        Regret is the difference in recent hit ratio between the best shadow cache and the one for the current K.
        """
        hits, accesses = self._shadows.hits, self._shadows.accesses
        regret = (max(hits) - hits[self.k - 1]) / accesses if accesses else 0.0
        counters = {"k": self.k, "regret": regret}
        return (
            counters
            if self._importance is None
            else counters | {"importance": self._importance.weights.round(3).tolist()}
        )

    def _choose_k(self) -> None:
        """Switch to the K whose shadow cache has the most hits. This runs once per turnover."""
        self._shadows.start()
        self._turnover_at = self._now + len(self)
        hits = self._shadows.hits
        best = max(range(1, K_MAX + 1), key=lambda k: hits[k - 1])
        if hits[best - 1] > hits[self.k - 1]:
            self.k = best
        self._shadows.decay(DECAY_PER_TURNOVER)

    def _kth_access_times(self, slots: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        """Return each slot's K-th most recent access time, with its age divided by the entry's importance.

        An entry with fewer than K accesses gets 0, unless it is important enough to be assigned the oldest known age.
        """
        times = super()._kth_access_times(slots)
        if self._importance is None or not len(slots):
            return times
        relative = self._importance.score(slots, self._access_times(slots), self._now, len(self), self._last_access)
        is_known = times > 0
        ages = self._now + 1 - times
        oldest = int(ages[is_known].max()) if is_known.any() else len(self)
        virtual = np.clip(self._now + 1 - np.where(is_known, ages, oldest) / relative, 1, self._now)
        return np.where(is_known | (relative > PROTECTED_IMPORTANCE_MIN), virtual.astype(np.int64), 0)

    def _last_access(self, key: Key) -> int:
        """Return the last access time of `key`, the start of its last burst if evicted, or 0 if unknown."""
        slot = self._slots.numbers.get(key)
        if slot is not None:
            return self._last[slot]
        row = self._ghosts.find(key_digest(key)) if self._ghosts.sets else -1
        return self._ghost_burst[row] if row >= 0 else 0

    def _access_times(self, slots: npt.NDArray[np.int64]) -> list[npt.NDArray[np.int64]]:
        """Return the recorded access times of `slots`, newest first. A burst counts once, and 0 means no access."""
        access = np.frombuffer(self._burst, np.uint32)[slots].astype(np.int64)
        accesses = [access]
        for column in self._gaps:
            gaps = np.frombuffer(column, np.uint16)[slots].astype(np.int64)
            access = np.where((gaps > 0) & (access > 0), np.maximum(access - ((gaps & 0x7FF) << (gaps >> 11)), 1), 0)
            accesses.append(access)
        return accesses

    def _check_order(self) -> None:
        """Assert the LRU-K eviction order, unless importance weighting has altered it."""
        if self._importance is None:
            super()._check_order()

    def _rebase_clock(self) -> None:
        """Shift all timestamps back, including the next turnover, to avoid clock overflow."""
        before = self._now
        super()._rebase_clock()
        self._turnover_at -= before - self._now


def _make_lru_k(k: int, capacity: int) -> EvictionPolicy[Any]:
    """Create the fixed-K policy for a shadow cache. `capacity` is unused, but `ShadowGroup` passes it."""
    return LRUK(k, CORRELATED_SHARE)
