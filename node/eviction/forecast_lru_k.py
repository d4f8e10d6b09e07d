"""A learned policy that evicts the entry least likely to be accessed soon."""

from __future__ import annotations

import math
from array import array
from collections import deque
from collections.abc import Sequence
from typing import Generic, NamedTuple, cast

import numpy as np

from .access_summary import AccessSummary, buffer_accesses, summarize_accesses
from .frequency_sketch import key_digest
from .ghosts import GhostTable
from .policy import NO_HINTS, EvictionHints, Key
from .reuse_predictor import STREAM_BINS, Bins, Floats, Ints, ReusePredictor, quarter_octave
from .slots import SLOT_BITS, SLOT_MASK, TIME_MAX, SlotMap, rebase_timestamps

# The model predicts whether an entry is accessed within this many turnovers. The mean hit ratio on four traces at three
# sizes is 0.4408 for 0.7 and 0.4409 for 1. On six of those cases, 3 scores 0.009 lower than 1.5.
HORIZON_TURNOVERS = 1.0

# Ghosts per resident entry. The mean hit ratio on the same traces is 0.4335 for 1, 0.4370 for 2 and 0.4409 for 4.
HISTORY_PER_ENTRY = 4

# The fraction of ranked entries selected as victims. It is larger for small stores, because ranking 70 entries takes as
# long as ranking 500.
RANKED_SHARE = 1 / 16
RANKED_MIN, RANKED_SHARE_MAX = 32, 1 / 4

# Larger stores are ranked one partition at a time, which bounds the delay to a request.
RANKING_MAX = 2048

# The number of entries saved from each ranking as training samples.
SAMPLE_MIN, SAMPLE_SHARE = 64, 1 / 32

# The limit on sample batches awaiting their horizon. A store of 100,000 entries has a few hundred.
SAMPLES_MAX = 4096
TRAINING_BATCHES_MAX = 4

# Expected accesses are divided by size to this power, which favors small entries and has no effect if sizes are equal.
# On the edge-vision workload, where sizes vary eightfold, the mean hit ratio is 0.6958 for 0 and 0.7035 for 1/2 (seeds
# 0 and 2), and 0.7004 for 1/2 and 0.6951 for 3/4 (seeds 1 and 2).
SIZE_WEIGHT = 0.5

RATE_TURNOVERS = 2.0  # The decay time constant of the access rate.
_RATE_UNIT = 256  # Rates are stored as 16-bit fixed-point numbers.

# The size of the access buffer, and the smallest batch that justifies numpy's fixed overhead.
BUFFERED_MAX, VECTORIZE_MIN = 1024, 32
_BYTE_MAX, _SHORT_MAX = 255, 65535


class _Sample(NamedTuple):
    """Keys and their model inputs, saved for training once the horizon has passed."""

    sampled_at: int
    keys: list[object]
    bins: Bins


class ForecastLRUK(Generic[Key]):
    """Evicts according to a `ReusePredictor`. Accesses and evictions take amortized O(1) time, including training.

    Each entry has 10 bytes of statistics: its last access time, the three preceding gaps in quarter octaves, its access
    count and its access rate. The same data is kept for four times as many ghosts. Resident entries also use one byte
    each for size, cost, stream and hour. Scoring one entry in Python costs as much as scoring a hundred in numpy, so a
    few thousand are ranked together. The lowest sixteenth become the next victims, unless they are accessed first.

    An access updates only the last access time and is then buffered. The other columns are updated in batches before
    they are read, usually by the ranking.

    All of this runs on the event loop. With 100,000 entries it takes 1.5 ms per 128 evictions, or 2.9 µs per request
    (`benchmarks/storage/eviction.py`). A thread would have to copy its input and would make results depend on timing.

    Training is online. Each ranking saves the model inputs of some entries. Once the horizon has passed, those entries
    are labeled by whether they were accessed, even if they have been evicted.
    """

    def __init__(self, forecast: ReusePredictor | None = None) -> None:
        """Create a policy that trains its own predictor, or one that uses `forecast` without training it."""
        self._forecast = ReusePredictor() if forecast is None else forecast
        self._owns_predictor = forecast is None
        self._now = 0
        self._peak_entries = 1
        self._last = array("I")  # 0 for a free slot
        self._gaps = (array("B"), array("B"), array("B"))
        self._counts = array("B")
        self._rates = array("H")
        self._sizes = array("B")  # In quarter octaves.
        self._costs = array("B")  # Microseconds in quarter octaves, or 0 if unknown.
        self._streams = array("B")  # 0 if unknown
        self._hours = array("B")  # The hour of arrival plus 1, or 0 if unknown.
        hints = (self._sizes, self._costs, self._streams, self._hours)
        self._slots: SlotMap[Key] = SlotMap(self._last, *self._gaps, self._counts, self._rates, *hints)
        self._pending = array("Q")  # Buffered accesses, packed as `gap << SLOT_BITS | slot`.
        self._flushed_at = 0  # All accesses up to this time have been applied.
        self._hour = 0  # The most recent hour hint.
        self._size = -1  # The size of the most recently admitted entry.
        self._size_code = 0
        self._has_hints = False
        self._ghost_last = array("I")
        self._ghost_columns = tuple(array(column.typecode) for column in self._history_columns)
        self._ghosts = GhostTable(self._ghost_last, *self._ghost_columns)
        self._victims: list[int] = []  # The next victim is last.
        self._ranked_at = 0
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES_MAX)
        self._rankings = 0

    @property
    def _history_columns(self) -> tuple[array[int], ...]:
        """The columns that a ghost retains: gaps, access count and access rate."""
        return (*self._gaps, self._counts, self._rates)

    def __len__(self) -> int:
        return len(self._slots.numbers)

    def __contains__(self, key: object) -> bool:
        return key in self._slots.numbers

    def hit(self, key: Key) -> None:
        """Record an access to `key`."""
        self.hit_many((key,))

    def hit_many(self, keys: Sequence[Key]) -> None:
        """Record accesses to resident `keys` in order. Statistics other than the access time are updated later."""
        if self._now + len(keys) >= TIME_MAX:
            self._rebase_clock()
        if len(keys) >= VECTORIZE_MIN:
            slots = np.fromiter(map(self._slots.numbers.__getitem__, keys), np.int64, len(keys))
            buffer_accesses(self._pending, slots, self._last, self._now)
            self._now += len(keys)
        else:
            now, numbers, last, append = self._now, self._slots.numbers, self._last, self._pending.append
            for key in keys:
                now += 1
                slot = numbers[key]
                append(now - last[slot] << SLOT_BITS | slot)
                last[slot] = now
            self._now = now
        if len(self._pending) >= BUFFERED_MAX:
            self._flush_accesses()

    def admit(self, key: Key, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        """Add `key`, restoring its access history if it has a ghost."""
        self._insert(key, size, hints)

    def evict(self) -> Key:
        """Evict and return the lowest-ranked key that has not been accessed since it was ranked."""
        return self._release(self._pop_forecast_victim())

    def remove(self, key: Key) -> None:
        """Remove `key` without leaving a ghost."""
        self._flush_if_pending(self._slots.numbers[key])  # The slot's next entry must not inherit accesses.
        self._last[self._slots.release(key)] = 0

    def resize(self, capacity: int) -> None:
        """Do nothing: all times are relative to the number of entries."""

    def check(self) -> None:
        """Assert that slots and keys agree, and that the history is bounded."""
        self._slots.check()
        self._ghosts.check()
        assert all((self._last[slot] > 0) == (key is not None) for slot, key in enumerate(self._slots.keys))
        assert len(self._ghosts) <= 1.5 * max(64, HISTORY_PER_ENTRY * self._peak_entries)
        assert len(self._samples) <= SAMPLES_MAX
        assert len(self._pending) < BUFFERED_MAX
        assert all(self._last[item & SLOT_MASK] > self._flushed_at for item in self._pending)

    def _insert(self, key: Key, size: int, hints: EvictionHints) -> tuple[int, int]:
        """Insert `key`, restoring its history if it has a ghost.

        Returns (slot, ticks since the previous access). The second value is 0 if there was no ghost.
        """
        now = self._now = self._now + 1
        slot = self._slots.add(key)
        gap = 0
        if self._ghosts.sets and (row := self._ghosts.find(key_digest(key))) >= 0:
            self._ghosts.remove(row)
            for column, ghost_column in zip(self._history_columns, self._ghost_columns, strict=True):
                column[slot] = ghost_column[row]
            gap = now - self._ghost_last[row]
            self._apply_access(slot, gap)
        else:
            for column in self._gaps:
                column[slot] = 0
            self._counts[slot] = 1
            self._rates[slot] = _RATE_UNIT
        self._last[slot] = now
        if size != self._size:
            self._size_code = quarter_octave(size)
            self._has_hints |= self._size >= 0
            self._size = size
        self._sizes[slot] = self._size_code
        if hints is not NO_HINTS:
            self._store_hints(slot, hints)
        elif self._has_hints:
            self._costs[slot] = self._streams[slot] = self._hours[slot] = 0
        if now >= TIME_MAX:
            self._rebase_clock()
        return slot, gap

    def _store_hints(self, slot: int, hints: EvictionHints) -> None:
        """Store the quantized cost, stream and hour for `slot`."""
        self._has_hints = True
        cost_ms, _, stream, hour = hints
        self._costs[slot] = quarter_octave(int(1000 * cost_ms)) if cost_ms else 0
        self._streams[slot] = 0 if stream is None else stream % (STREAM_BINS - 1) + 1
        if hour is None:
            self._hours[slot] = 0
        else:
            self._hour = self._hours[slot] = hour + 1

    def _apply_access(self, slot: int, gap: int) -> None:
        """Update a slot's statistics for an access that came `gap` ticks after the previous one."""
        first, second, third = self._gaps
        third[slot] = second[slot]
        second[slot] = first[slot]
        first[slot] = quarter_octave(gap)
        if self._counts[slot] < _BYTE_MAX:
            self._counts[slot] += 1
        rate = _RATE_UNIT + self._rates[slot] * math.exp(-gap / (RATE_TURNOVERS * self._peak_entries))
        self._rates[slot] = min(int(rate), _SHORT_MAX)

    def _flush_if_pending(self, slot: int) -> None:
        """Flush the access buffer if it may contain accesses to `slot`."""
        if self._last[slot] > self._flushed_at:
            self._flush_accesses()

    def _flush_accesses(self) -> None:
        """Apply all buffered accesses to the statistics columns."""
        self._flushed_at = self._now
        if not self._pending:
            return
        pending, self._pending = self._pending, array("Q")
        if len(pending) < VECTORIZE_MIN:
            for item in pending:
                self._apply_access(item & SLOT_MASK, item >> SLOT_BITS)
        else:
            self._apply_batch(summarize_accesses(pending, RATE_TURNOVERS * self._peak_entries))

    def _apply_batch(self, summary: AccessSummary) -> None:
        """Update the statistics columns from a batch of accesses, using numpy."""
        slots, accesses, (last, second, third), weight, decay = summary
        gaps = [np.frombuffer(column, np.uint8) for column in self._gaps]
        first, before = gaps[0][slots], gaps[1][slots]
        gaps[0][slots] = last
        gaps[1][slots] = np.where(accesses > 1, second, first)
        gaps[2][slots] = np.where(accesses > 2, third, np.where(accesses > 1, first, before))
        counts, rates = np.frombuffer(self._counts, np.uint8), np.frombuffer(self._rates, np.uint16)
        counts[slots] = np.minimum(counts[slots] + accesses, _BYTE_MAX)
        rates[slots] = np.minimum(_RATE_UNIT * weight + rates[slots] * decay, _SHORT_MAX)

    def _release(self, slot: int) -> Key:
        """Turn the entry in `slot` into a ghost, free the slot and return the key."""
        self._flush_if_pending(slot)
        key = self._slots.keys[slot]
        entries = len(self._slots.numbers)
        if entries > self._peak_entries or not self._ghosts.sets:
            self._peak_entries = max(self._peak_entries, entries)
            self._ghosts.reserve(HISTORY_PER_ENTRY * self._peak_entries)
        row = self._ghosts.put(key_digest(key))
        self._ghost_last[row] = self._last[slot]
        for column, ghost_column in zip(self._history_columns, self._ghost_columns, strict=True):
            ghost_column[row] = column[slot]
        self._slots.release(key)
        self._last[slot] = 0
        return key

    def _pop_forecast_victim(self) -> int:
        """Pop the slot least likely to be accessed, ranking again if no candidates remain."""
        while True:
            while self._victims:
                slot = self._victims.pop()
                if 0 < self._last[slot] <= self._ranked_at:
                    return slot
            self._train_and_rank()

    def _train_and_rank(self) -> None:
        """Flush buffered accesses, train on mature samples and select new victims."""
        self._flush_accesses()
        self._train()
        self._rank()

    def _rank(self) -> None:
        """Score a partition of the entries, select the next victims and save training samples."""
        self._peak_entries = max(self._peak_entries, len(self._slots))
        resident = self._next_partition()
        bins = self._bins(resident)
        scores = self._forecast.score(bins)
        sizes = np.frombuffer(self._sizes, np.uint8)[resident] * (math.log(2) / 4)
        scores = -np.logaddexp(0, -scores) - SIZE_WEIGHT * sizes  # The log of the expected accesses.
        count = max(len(resident) * RANKED_SHARE, min(RANKED_MIN, len(resident) * RANKED_SHARE_MAX), 1)
        worst = np.argpartition(scores, min(int(count), len(resident)) - 1)[: int(count)]
        worst = worst[np.lexsort((np.frombuffer(self._last, np.uint32)[resident[worst]], scores[worst]))]
        self._victims = resident[worst][::-1].tolist()
        self._ranked_at = self._now
        if self._owns_predictor:
            self._sample(resident, bins)
        self._rankings += 1

    def _next_partition(self) -> Ints:
        """Return the occupied slots to rank next, rotating through partitions of about `RANKING_MAX` entries."""
        slots = len(self._slots.keys)
        parts = math.ceil(len(self._slots) / RANKING_MAX)
        for part in range(self._rankings, self._rankings + parts):
            partition = np.arange(part % parts, slots, parts)
            partition = partition[np.frombuffer(self._last, np.uint32)[partition] > 0]
            if len(partition):
                return partition
        raise AssertionError("Cannot evict from an empty policy.")

    def _sample(self, resident: Ints, bins: Bins) -> None:
        """Save evenly spaced `resident` slots for training. `bins` holds their model inputs, one column per slot."""
        stride = max(1, round(len(resident) / max(SAMPLE_MIN, len(resident) * SAMPLE_SHARE)))
        sampled = slice(self._rankings % stride, None, stride)
        keys = self._slots.keys
        self._samples.append(
            _Sample(self._now, [keys[slot] for slot in resident[sampled].tolist()], bins[:, sampled].copy())
        )

    def _train(self) -> None:
        """Train the predictor on a few sample batches whose horizon has passed."""
        horizon = int(HORIZON_TURNOVERS * len(self._slots))
        for _ in range(TRAINING_BATCHES_MAX):
            if not self._samples or self._samples[0].sampled_at + horizon > self._now:
                break
            sample = self._samples.popleft()
            last_accesses = np.array([self._last_access(cast(Key, key)) for key in sample.keys], np.int64)
            self._forecast.train(sample.bins, last_accesses > sample.sampled_at)

    def _last_access(self, key: Key) -> int:
        """Return the last access time of a resident key or ghost, or 0 if it is unknown."""
        slot = self._slots.numbers.get(key)
        if slot is not None:
            return self._last[slot]
        row = self._ghosts.find(key_digest(key))
        return self._ghost_last[row] if row >= 0 else 0

    def _bins(self, slots: Ints) -> Bins:
        """Return the predictor's binned inputs for `slots`, with shape (inputs, slots)."""
        ages: Ints = self._now + 1 - np.frombuffer(self._last, np.uint32)[slots].astype(np.int64)
        first, second, third = (np.frombuffer(gaps, np.uint8)[slots] for gaps in self._gaps)
        decay: Floats = np.exp(-ages / (RATE_TURNOVERS * self._peak_entries))
        rates = np.frombuffer(self._rates, np.uint16)[slots] * decay / _RATE_UNIT
        counts = np.frombuffer(self._counts, np.uint8)[slots]
        hints: tuple[Bins, ...] = ()
        if self._has_hints:
            sizes, costs, streams, hours = (
                np.frombuffer(column, np.uint8)[slots]
                for column in (self._sizes, self._costs, self._streams, self._hours)
            )
            # An hour ago is 2, so that 1 can mean this hour and 0 unknown.
            since = np.where(hours > 0, (24 + self._hour - hours.astype(np.int64)) % 24 + 1, 0).astype(np.uint8)
            hints = (sizes, costs, streams, since)
        return self._forecast.quantize(ages, (first, second, third), counts, rates, len(self._slots), hints)

    def _decay_rates(self, factor: float) -> None:
        """Multiply all access rates by `factor` and discard the current ranking. This takes O(n) time in numpy."""
        self._flush_accesses()
        for rates in (self._rates, self._ghost_columns[-1]):
            column = np.frombuffer(rates, np.uint16)
            column[:] = (column * factor).astype(np.uint16)
        self._victims = []

    def _rebase_clock(self) -> None:
        """Shift all timestamps back so that the 32-bit logical clock does not overflow."""
        self._flush_accesses()
        by = self._now // 2
        for times in (self._last, self._ghost_last):
            rebase_timestamps(times, by)
        self._now -= by
        self._flushed_at = self._now
        self._victims = []
        self._samples.clear()
