"""Predictive LRU-K: a learned policy that falls back to LRU or S3-FIFO when either performs better."""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Sequence

import numpy as np

from .access_summary import AccessSummary
from .forecast_lru_k import ForecastLRUK
from .lru import LRU
from .policy import NO_HINTS, EvictionHints, EvictionPolicy, Key
from .s3_fifo import FREQUENCY_MAX, PROMOTION_HITS, S3FIFO, SMALL_SHARE
from .shadow import ShadowGroup
from .slots import StampedQueue, rebase_timestamps

# Each shadow cache holds between one and two times this many sampled entries.
SHADOW_ENTRIES = 1024

# The weight of hits from one turnover ago.
DECAY_PER_TURNOVER = 0.9

# Another expert must beat the forecast's hits by this factor. Switching is costly because the cache contents adapt
# slowly. Between 1.03 and 1.15, the mean hit ratio on four traces at three sizes changes by about 0.002.
SWITCH_RATIO = 1.08

# Access rates are multiplied by this after a scene change. On the CloudPhysics trace with room for 10% of its keys,
# that raises the hit ratio from 0.243 to 0.268. In 13 other pairs of a trace and a size, the ratio changes by 0.003 at
# most.
SCENE_CHANGE_DECAY = 0.5

LRU_CANDIDATES_MIN = 64

# An entry that returns within this many turnovers would probably have been an S3-FIFO ghost.
_GHOST_TURNOVERS = 2.0

FORECAST, RECENCY, QUEUES = range(3)
EXPERT_NAMES = ("forecast", "lru", "s3-fifo")
_MAIN = FREQUENCY_MAX + 1  # The flag bit for the main queue. The lower bits hold the access count.


class PredictiveLRUK(ForecastLRUK[Key]):
    """Evicts with the best of three experts. Operations take amortized O(1) time, including training.

    A forecast is unreliable at startup, after a scene change and on workloads without a pattern. It therefore competes
    with LRU, for recency, and S3-FIFO, for popularity. All three eviction orders are maintained, at about 15 bytes per
    entry, so a new leader takes effect on the next eviction without losing state.

    Each expert runs its own shadow cache (`shadow.py`), and their decayed hit counts are compared once per turnover.
    The forecast's shadow shares the model trained by the real store. Access rates are halved when `SceneChangeDetector`
    reports a change.
    """

    def __init__(self, capacity: int) -> None:
        super().__init__()
        self._leader = FORECAST
        self._oldest: list[int] = []  # LRU candidates, oldest last.
        self._oldest_at = 0  # The time at which they were selected.
        self._flags = array("B")
        self._queued = array("I")  # The time each entry joined its queue, or 0 for a free slot.
        self._slots.columns += (self._flags, self._queued)
        self._small = StampedQueue(self._queued)
        self._main = StampedQueue(self._queued)
        self._main_count = 0
        experts: Sequence[Callable[[int], EvictionPolicy[Key]]]
        experts = (lambda capacity: ForecastLRUK(self._forecast), lambda capacity: LRU(), S3FIFO)
        self._shadows: ShadowGroup[Key] = ShadowGroup(capacity, experts, SHADOW_ENTRIES)
        self._turnover_at = 0
        self._scenes = SceneChangeDetector()

    def hit_many(self, keys: Sequence[Key]) -> None:
        """Record accesses to `keys` in order, for all three experts."""
        super().hit_many(keys)
        if sampled := list(filter(self._shadows.sampled.__contains__, keys)):
            self._shadows.access(sampled)
            self._detect_scene_change(sampled)

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add `key`, restoring its access history if it has a ghost.

        The key joins S3-FIFO's main queue if its ghost was accessed within `_GHOST_TURNOVERS`, and otherwise the small
        queue. A sampled key also goes to the shadow caches and the scene change detector.
        """
        slot, gap = self._insert(key, size, hints)
        self._queued[slot] = self._now
        flags = 0
        if 0 < gap <= _GHOST_TURNOVERS * len(self._slots.numbers):
            flags = _MAIN
            self._main_count += 1
            self._main.push(self._now, slot)
        else:
            self._small.push(self._now, slot)
        self._flags[slot] = flags
        self._shadows.admit(key, size, hints)
        if key in self._shadows.sampled:
            self._detect_scene_change((key,))
        for queue in (self._small, self._main):
            queue.compact_if_needed(len(self._slots.keys))

    def evict(self) -> Key:
        """Evict and return the leading expert's victim. This may also choose a new leader and train the forecast."""
        if self._now >= self._turnover_at:
            self._choose_leader()
        if self._leader == FORECAST:
            slot = self._pop_forecast_victim()
        else:
            slot = self._pop_lru_victim() if self._leader == RECENCY else self._select_s3_fifo_victim()
            if self._victims:
                self._victims.pop()  # Keep the forecast training at its normal rate.
            else:
                self._train_and_rank()
        self._dequeue(slot)
        key = self._release(slot)
        self._shadows.record_eviction(key)
        return key

    def remove(self, key: Key) -> None:
        """Remove `key` from this policy and the shadow caches."""
        self._dequeue(self._slots.numbers[key])
        super().remove(key)
        self._shadows.remove(key)

    def resize(self, capacity: int) -> None:
        """Scale the shadow caches to the new capacity."""
        self._shadows.resize(capacity)

    def counters(self) -> dict[str, float | str]:
        """Return the leading expert, its regret and the number of scene changes.

        Regret is the difference in recent hit ratio between the best shadow cache and the leader's.
        """
        hits, accesses = self._shadows.hits, self._shadows.accesses
        regret = (max(hits) - hits[self._leader]) / accesses if accesses else 0.0
        return {"leader": EXPERT_NAMES[self._leader], "regret": regret, "scene_changes": self._scenes.changes}

    def ranked_keys(self) -> list[Key]:
        """Return the keys, most recently used first, but with the forecast's next victims at the end."""
        victims = {slot: None for slot in reversed(self._victims) if 0 < self._last[slot] <= self._ranked_at}
        slots = [slot for slot in self._oldest_slots(len(self)) if slot not in victims]
        return [self._slots.keys[slot] for slot in (*reversed(slots), *reversed(victims))]

    def check(self) -> None:
        """Assert that every expert tracks every entry and that stale queue items are bounded."""
        super().check()
        resident = sorted(self._slots.numbers.values())
        assert sorted(self._small.live_slots() + self._main.live_slots()) == resident
        assert self._main_count == len(self._main.live_slots())
        assert all(bool(self._flags[slot] & _MAIN) for slot in self._main.live_slots())
        assert self._shadows.sampled.keys() <= self._slots.numbers.keys()
        for queue in (self._small, self._main):
            assert len(queue.items) <= 2 * len(self._slots.keys) + 128
        self._shadows.check()

    def _apply_access(self, slot: int, gap: int) -> None:
        """Update a slot's forecast statistics and S3-FIFO counter for one access."""
        super()._apply_access(slot, gap)
        flags = self._flags[slot]
        if flags & FREQUENCY_MAX < FREQUENCY_MAX:
            self._flags[slot] = flags + 1

    def _apply_batch(self, summary: AccessSummary) -> None:
        """Update the forecast statistics and S3-FIFO counters for a batch of accesses."""
        super()._apply_batch(summary)
        flags = np.frombuffer(self._flags, np.uint8)
        before = flags[summary.slots] & FREQUENCY_MAX
        flags[summary.slots] += np.minimum(summary.counts, FREQUENCY_MAX - before).astype(np.uint8)

    def _dequeue(self, slot: int) -> None:
        """Remove `slot` from its S3-FIFO queue."""
        self._queued[slot] = 0
        if self._flags[slot] & _MAIN:
            self._main_count -= 1

    def _pop_lru_victim(self) -> int:
        """Pop the least recently used slot. Candidates are selected a sixteenth at a time and skipped if accessed."""
        while True:
            while self._oldest:
                slot = self._oldest.pop()
                if 0 < self._last[slot] <= self._oldest_at:
                    return slot
            self._oldest = self._oldest_slots(max(LRU_CANDIDATES_MIN, len(self) // 16))[::-1]
            self._oldest_at = self._now

    def _oldest_slots(self, count: int) -> list[int]:
        """Return the `count` least recently used slots, oldest first."""
        last = np.frombuffer(self._last, np.uint32)
        resident = np.flatnonzero(last)
        if len(resident) > count:
            resident = resident[np.argpartition(last[resident], count)[:count]]
        slots: list[int] = resident[np.argsort(last[resident])].tolist()
        return slots

    def _select_s3_fifo_victim(self) -> int:
        """Advance the S3-FIFO queues and return the slot to evict. See `s3_fifo.py` for the algorithm."""
        self._flush_accesses()
        flags, queued, main_share = self._flags, self._queued, (1 - SMALL_SHARE) * len(self._slots.numbers)
        while True:
            slot = self._small.peek() if self._main_count <= main_share else -1
            if slot >= 0:
                if flags[slot] & FREQUENCY_MAX < PROMOTION_HITS:
                    return slot
                self._small.at += 1
                flags[slot] = _MAIN
                self._main_count += 1
            elif (slot := self._main.peek()) >= 0:
                if not flags[slot] & FREQUENCY_MAX:
                    return slot
                self._main.at += 1
                flags[slot] -= 1
            else:
                return self._small.peek()
            queued[slot] = self._now
            self._main.push(self._now, slot)

    def _choose_leader(self) -> None:
        """Select the leading expert by comparing shadow cache hits. This runs once per turnover."""
        self._shadows.start()
        self._turnover_at = self._now + len(self)
        hits = self._shadows.hits
        challenger = RECENCY if hits[RECENCY] > hits[QUEUES] else QUEUES
        self._leader = challenger if hits[challenger] > SWITCH_RATIO * hits[FORECAST] else FORECAST
        self._shadows.decay(DECAY_PER_TURNOVER)

    def _detect_scene_change(self, keys: Sequence[Key]) -> None:
        """Pass sampled accesses to the scene change detector, and halve all access rates if it reports a change."""
        sampled = self._shadows.sampled
        if self._scenes.observe([sampled[key].low_byte for key in keys]):
            self._decay_rates(SCENE_CHANGE_DECAY)

    def _rebase_clock(self) -> None:
        """Shift all timestamps back to avoid clock overflow, and rebuild the S3-FIFO queues."""
        queues = (self._small, self._main)
        live_slots = [np.array(queue.live_slots(), np.int64) for queue in queues]
        before = self._now
        super()._rebase_clock()
        self._oldest = []
        rebase_timestamps(self._queued, before - self._now)
        for queue, slots in zip(queues, live_slots, strict=True):
            queue.fill(slots)
        self._turnover_at = self._now + len(self)


# Scene change detection

BUCKETS = 64
WINDOW = 512  # Accesses per comparison.
HISTORY_DECAY = 0.8  # The weight that the history retains after each window.
WARMUP_WINDOWS = 6  # Windows used to learn the baseline divergence.
BASELINE_WINDOWS = 16  # The length of the baseline's moving average.
DEVIATIONS = 4.0  # The detection threshold, in mean deviations above the baseline.


class SceneChangeDetector:
    """Detects when requests shift to different images. It takes O(1) time per access and 20 µs per window.

    Accesses are counted in buckets by one byte of the key digest, so each set of popular keys has a distinct histogram.
    Each window's distribution p is compared with the history q using the Kullback-Leibler divergence Σ p log p/q. The
    baseline divergence depends on the workload's skew and volatility, so a change is reported at four mean deviations
    above it (the control chart of W. Shewhart, 1931, with moving averages). The history decays by a fifth per window.
    After a change, the baseline is learned again, and the next seven windows report nothing.

    The detector uses the lowest byte, which also selects the shadow sample. Larger stores therefore use fewer buckets
    and detect fewer changes. With the highest byte, the mean hit ratio on six traces at sizes of 1% and 10% falls from
    0.4096 to 0.4077.
    """

    def __init__(self) -> None:
        self.changes = 0
        self._recent = bytearray()
        self._past = np.zeros(BUCKETS)
        self._windows = 0
        self._baseline = 0.0
        self._deviation = 0.0

    def observe(self, low_bytes: Iterable[int]) -> bool:
        """Record accesses, given as the low bytes of their key digests, and return whether the scene changed."""
        self._recent.extend(low_bytes)
        is_change = False
        while len(self._recent) >= WINDOW:
            is_change |= self._process_window()
        return is_change

    def _process_window(self) -> bool:
        """Consume one window, update the baseline and return whether the window indicates a scene change."""
        low_bytes = np.frombuffer(self._recent[:WINDOW], np.uint8)
        del self._recent[:WINDOW]
        recent = np.bincount(low_bytes % BUCKETS, minlength=BUCKETS).astype(np.float64)
        is_change = False
        if self._windows:
            p = (recent + 0.5) / (recent + 0.5).sum()
            q = (self._past + 0.5) / (self._past + 0.5).sum()
            divergence = float((p * np.log(p / q)).sum())
            is_change = self._windows > WARMUP_WINDOWS and divergence > self._baseline + DEVIATIONS * self._deviation
            share = 1 / min(self._windows, BASELINE_WINDOWS)
            self._deviation += share * (abs(divergence - self._baseline) - self._deviation)
            self._baseline += share * (divergence - self._baseline)
        if is_change:
            self._windows, self._past = 0, np.zeros(BUCKETS)  # Learn a new baseline.
            self.changes += 1
        self._windows += 1
        self._past = HISTORY_DECAY * self._past + recent
        return is_change
