"""Predicts which keys to prefetch and learns from the outcomes. This module does no I/O.

No eviction policy can retain a scene's features if the reuse distance exceeds the cache size. However, requests are
often predictable, as with a camera on patrol, parts on a production line or a shop that opens every morning. There are
two predictors:

- `SequencePredictor` is a first-order Markov table shared by all streams. Its edges span the next `LOOKAHEAD` keys,
  because unrelated views can occur between two stops of a patrol.
- `HourlyPredictor` predicts the keys requested in this hour on earlier days, or in hours similar to the current one.

Each predictor tracks the fraction of its prefetches that were requested. Below `PRECISION_MIN` it is disabled, and one
in `PROBE_INTERVAL` candidates is fetched to detect recovery. Prefetching is limited by bandwidth (`LINK_BYTES_PER_S`),
by the fetches in flight and by a share of memory.

See Palmer and Zdonik, "Fido: A Cache That Learns to Fetch", VLDB 1991, and Kroeger and Long, "Predicting File System
Actions from Prior Events", USENIX 1996. Neither uses the time of day or measures whether prefetching pays off.
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterator
from dataclasses import dataclass, field
from itertools import islice
from typing import Generic, NamedTuple, TypeVar

from ....compat import StrEnum

Key = TypeVar("Key", bound=Hashable)

# -- by sequence
SUCCESSOR_KEYS_MIN, SUCCESSOR_KEYS_MAX = 256, 16_384
SUCCESSOR_KEY_BYTES = 600  # The size of one key with its successors.
SUCCESSORS_MAX = 4  # Per key.
LOOKAHEAD = 3
STREAMS_MAX = 256
PROBABILITY_MIN = 0.4
OCCURRENCES_MIN = 2  # A single occurrence is not a pattern.
DECAY_THRESHOLD = 32  # Counts are halved after this many accesses, so that old observations decay.

# -- by time of day
HOUR_KEYS_MIN, HOUR_KEYS_MAX = 64, 2048  # Per hour.
HOUR_KEY_BYTES = 200
RECENT_KEYS = 48  # The number of recent keys that are compared with other hours.
OVERLAP_MIN = 0.25  # A similar hour must contain this fraction of those keys.
RELATIVE_OVERLAP_MIN = 0.6  # It must also reach this fraction of the best hour's overlap.
BURST_KEYS = 32  # Repeats within this many keys count as one event.
COUNT_MIN = 1.0  # A key is predicted if its mean count in similar hours reaches this value.
COMPARE_INTERVAL = 8  # In requests.
PREDICTIONS_PER_REQUEST = 4

# -- precision
# About one in seven: reading 151 KB from an idle disk or a peer takes about 1 ms, and encoding takes 8.7 ms on a fast
# machine.
PRECISION_MIN = 0.15
PRECISION_WINDOW = 512  # An hour's prefetches expire together, so a shorter window would oscillate.
SAMPLES_MIN = 32  # Fewer outcomes than this cannot disable a predictor.
PROBE_INTERVAL = 16

# -- limits
LINK_BYTES_PER_S = 2_000_000  # One sixth of 100 Mbit/s.
BURST_BYTES = 8_000_000
IN_FLIGHT_MAX = 16
UNUSED_MAX = 4096
MEMORY_SHARE = 0.5  # The fraction of memory that prefetched but unused entries may occupy.
TABLE_SHARE = 1 / 16  # The fraction of memory for each predictor's table.


class Forecast(StrEnum):
    """Identifies the predictor that proposed a key."""

    SEQUENCE = "sequence"
    HOUR = "hour"


# A prefetch counts as wasted unless it is requested within this time.
EXPIRY_S = {Forecast.SEQUENCE: 120.0, Forecast.HOUR: 3600.0}


class _MarkovState(Generic[Key]):
    """A key, its access count and the counts of its successors."""

    __slots__ = ("after", "key", "uses")

    def __init__(self, key: Key) -> None:
        self.key = key
        self.uses = 0
        self.after: dict[Key, int] = {}


class SequencePredictor(Generic[Key]):
    """Counts which keys follow each other, across all streams, in a table with LRU eviction.

    Keys are interned, because equal keys arrive as separate objects.
    """

    def __init__(self, keys_max: int = SUCCESSOR_KEYS_MAX) -> None:
        self._keys_max = keys_max
        self._table: OrderedDict[Key, _MarkovState[Key]] = OrderedDict()
        self._streams: OrderedDict[Hashable, deque[_MarkovState[Key]]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._table)

    def observe(self, stream: Hashable, key: Key) -> None:
        """Record that `stream` requested `key`. Repeats within `LOOKAHEAD` keys are ignored."""
        recent = self._streams.pop(stream, None)
        if recent is None:
            recent = deque(maxlen=LOOKAHEAD)
            if len(self._streams) >= STREAMS_MAX:
                self._streams.popitem(last=False)
        self._streams[stream] = recent
        if any(predecessor.key == key for predecessor in recent):
            return
        entry = self._table.get(key)
        if entry is None:
            if len(self._table) >= self._keys_max:
                self._table.popitem(last=False)
            entry = self._table[key] = _MarkovState(key)
        else:
            self._table.move_to_end(key)
        for predecessor in recent:
            _increment(predecessor.after, entry.key, SUCCESSORS_MAX)
        recent.append(entry)
        entry.uses += 1
        if entry.uses >= DECAY_THRESHOLD:
            entry.uses //= 2
            for successor in entry.after:
                entry.after[successor] //= 2

    def predict(self, key: Key) -> list[Key]:
        """Return the likely successors of `key`, most likely first. Call this just after observing `key`."""
        entry = self._table.get(key)
        if entry is None:
            return []
        threshold = max(PROBABILITY_MIN * (entry.uses - 1), OCCURRENCES_MIN)  # The latest access has no successors yet.
        likely = [successor for successor, count in entry.after.items() if count >= threshold]
        return sorted(likely, key=lambda successor: -entry.after[successor])


class HourlyPredictor(Generic[Key]):
    """Counts requests by hour of day, and predicts keys from the hours that resemble the current one."""

    def __init__(self, keys_max: int = HOUR_KEYS_MAX) -> None:
        self._keys_max = keys_max  # Per hour.
        self._counts: list[dict[Key, int]] = [{} for _ in range(24)]
        self._hour: int | None = None
        self._current_counts: dict[Key, int] = {}
        self._recent: deque[Key] = deque(maxlen=RECENT_KEYS)
        self._burst: deque[Key] = deque(maxlen=BURST_KEYS)
        self._requests = 0
        self._similar_hours: list[int] = []
        self._predictions: Iterator[Key] = iter(())

    def observe(self, hour: int, key: Key) -> None:
        """Record a request for `key` in the given hour of day."""
        if hour != self._hour:
            self._start_hour(hour)
        if key in self._burst:  # Repeats within a burst count once.
            return
        self._burst.append(key)
        if key not in self._current_counts:
            self._recent.append(key)
        self._current_counts[key] = self._current_counts.get(key, 0) + 1
        if len(self._current_counts) >= 2 * self._keys_max:
            self._current_counts = _top_counts(self._current_counts, self._keys_max)
        self._requests += 1
        if self._requests % COMPARE_INTERVAL == 0:
            self._update_similar_hours()

    def predict(self, is_cached: Callable[[Key], bool]) -> list[Key]:
        """Return the next few uncached keys that are expected this hour but not requested yet.

        The most likely keys come first, and each is returned once.
        """
        return list(
            islice(
                (key for key in self._predictions if key not in self._current_counts and not is_cached(key)),
                PREDICTIONS_PER_REQUEST,
            )
        )

    def _start_hour(self, hour: int) -> None:
        """Merge the finished hour's counts into the history and start counting `hour`."""
        if self._hour is not None:
            # Halve the old counts and add today's: yesterday counts twice as much as the day before.
            old = self._counts[self._hour]
            for key in list(old):
                old[key] //= 2
                if not old[key] and key not in self._current_counts:
                    del old[key]
            for key, count in self._current_counts.items():
                old[key] = old.get(key, 0) + 2 * count
            self._counts[self._hour] = _top_counts(old, self._keys_max)
        self._hour, self._current_counts, self._requests = hour, {}, 0
        self._recent.clear()
        self._rebuild_predictions([hour])  # Use this hour's history until the requests resemble another hour.

    def _update_similar_hours(self) -> None:
        """Find the hours that overlap most with recent requests, and rebuild the predictions if they changed."""
        overlaps = [sum(map(counts.__contains__, self._recent)) if counts else 0 for counts in self._counts]
        threshold = max(OVERLAP_MIN * len(self._recent), RELATIVE_OVERLAP_MIN * max(overlaps))
        similar = [hour for hour in range(24) if overlaps[hour] >= threshold]
        if similar != self._similar_hours:
            self._rebuild_predictions(similar)

    def _rebuild_predictions(self, hours: list[int]) -> None:
        """Rank keys by their mean count over `hours` and use them as the new predictions."""
        self._similar_hours = hours
        mean_counts: dict[Key, float] = {}
        for hour in hours:
            for key, count in self._counts[hour].items():
                mean_counts[key] = mean_counts.get(key, 0.0) + count / len(hours)
        likely = [key for key, count in mean_counts.items() if count >= COUNT_MIN]
        self._predictions = iter(sorted(likely, key=lambda key: -mean_counts[key]))


@dataclass(slots=True)
class PredictorStats:
    """The prefetch outcomes of one predictor."""

    issued: int = 0
    used: int = 0
    wasted: int = 0
    absent: int = 0
    """Keys that were not found on any node or in the cloud. They also lower the precision."""
    precision: float = 1.0
    """The fraction of recent prefetches that were requested. It starts at 1."""
    skipped: int = 0

    @property
    def is_enabled(self) -> bool:
        """Whether the predictor is precise enough to stay enabled."""
        return self.precision >= PRECISION_MIN

    def record_outcome(self, *, was_used: bool) -> None:
        """Count a prefetched entry as used or wasted. It was used if it was requested while still in memory."""
        self.used += was_used
        self.wasted += not was_used
        self.update_precision(was_used=was_used)

    def update_precision(self, *, was_used: bool) -> None:
        """Add one outcome to the moving average of the precision."""
        samples = min(self.used + self.wasted + self.absent, PRECISION_WINDOW)
        self.precision += (was_used - self.precision) / max(samples, SAMPLES_MIN)


class _UnusedEntry(NamedTuple):
    expires_at: float
    nbytes: int


@dataclass(slots=True)
class _TokenBucket:
    """A token bucket of bytes."""

    tokens: float = BURST_BYTES
    refilled_at: float = field(default=0.0)

    def refill(self, now: float) -> bool:
        """Add the tokens accrued up to `now`, and return whether any are available."""
        self.tokens = min(BURST_BYTES, self.tokens + (now - self.refilled_at) * LINK_BYTES_PER_S)
        self.refilled_at = now
        return self.tokens > 0


class PrefetchPlanner(Generic[Key]):
    """Chooses keys to prefetch into a cache of `memory_bytes`, and tracks each predictor's precision."""

    def __init__(self, memory_bytes: int) -> None:
        self.records = {forecast: PredictorStats() for forecast in Forecast}
        self.memory_bytes = memory_bytes
        """The capacity of the whole memory tier, which is shared with regular entries."""
        self._successors: SequencePredictor[Key] = SequencePredictor(
            _table_capacity(memory_bytes, SUCCESSOR_KEY_BYTES, SUCCESSOR_KEYS_MIN, SUCCESSOR_KEYS_MAX)
        )
        self._hours: HourlyPredictor[Key] = HourlyPredictor(
            _table_capacity(memory_bytes, 24 * HOUR_KEY_BYTES, HOUR_KEYS_MIN, HOUR_KEYS_MAX)
        )
        self._budget = _TokenBucket()
        self._in_flight: dict[Key, Forecast] = {}
        # Entries that were prefetched but not requested yet. Each predictor has its own dict, so they expire in order.
        self._fetched: dict[Forecast, OrderedDict[Key, _UnusedEntry]] = {
            forecast: OrderedDict() for forecast in Forecast
        }
        self._fetched_bytes = 0

    def observe(
        self, stream: Hashable, key: Key, now: float, hour: int, is_cached: Callable[[Key], bool]
    ) -> list[tuple[Key, Forecast]]:
        """Record a request and return the keys to prefetch, each with its predictor.

        Call this before serving `key`. `hour` is the hour of day, and `is_cached` tests whether a key is in memory.
        """
        self._update_outcomes(key, now, is_cached(key))
        self._successors.observe(stream, key)
        self._hours.observe(hour, key)
        if not self._check_limits(now):
            return []
        candidates = [(likely, Forecast.SEQUENCE) for likely in self._successors.predict(key) if not is_cached(likely)]
        candidates += [(expected, Forecast.HOUR) for expected in self._hours.predict(is_cached)]
        selected: dict[Key, Forecast] = {}
        for candidate, forecast in candidates:  # Both predictors may propose the same key.
            if candidate not in selected and self._admit(candidate, forecast):
                selected[candidate] = forecast
        return list(selected.items())

    def start_fetch(self, key: Key, forecast: Forecast) -> None:
        """Mark the prefetch of `key` as in flight."""
        self._in_flight[key] = forecast

    def finish_fetch(self, key: Key, nbytes: int, now: float) -> None:
        """Record a completed prefetch. `nbytes` is 0 if the key was not found."""
        forecast = self._in_flight.pop(key)
        record = self.records[forecast]
        if not nbytes:
            record.absent += 1
            record.update_precision(was_used=False)
            return
        record.issued += 1
        self._budget.tokens -= nbytes
        waiting = self._fetched[forecast]
        waiting[key] = _UnusedEntry(now + EXPIRY_S[forecast], nbytes)
        self._fetched_bytes += nbytes
        if len(waiting) > UNUSED_MAX:
            self._record_outcome(forecast, next(iter(waiting)), was_used=False)

    def _update_outcomes(self, key: Key, now: float, was_in_memory: bool) -> None:
        """Record the outcome of `key` if it was prefetched, and count expired prefetches as wasted."""
        for forecast, waiting in self._fetched.items():
            if key in waiting:
                self._record_outcome(forecast, key, was_used=was_in_memory)
            while waiting and (oldest := next(iter(waiting.items())))[1].expires_at <= now:
                self._record_outcome(forecast, oldest[0], was_used=False)

    def _record_outcome(self, forecast: Forecast, key: Key, *, was_used: bool) -> None:
        """Stop tracking a prefetched key and credit its outcome to the predictor."""
        self._fetched_bytes -= self._fetched[forecast].pop(key).nbytes
        self.records[forecast].record_outcome(was_used=was_used)

    def _check_limits(self, now: float) -> bool:
        """Refill the bandwidth budget, and return whether all limits allow another prefetch."""
        return (
            len(self._in_flight) < IN_FLIGHT_MAX
            and self._fetched_bytes < MEMORY_SHARE * self.memory_bytes
            and self._budget.refill(now)
        )

    def _admit(self, key: Key, forecast: Forecast) -> bool:
        """Decide whether to prefetch `key`, skipping duplicates and most candidates of a disabled predictor."""
        if key in self._in_flight or any(key in waiting for waiting in self._fetched.values()):
            return False
        record = self.records[forecast]
        if record.is_enabled:
            return True
        record.skipped += 1
        return record.skipped % PROBE_INTERVAL == 0


def _increment(counts: dict[Key, int], key: Key, keys_max: int) -> None:
    """Increment the count of `key`. If the table is full, decrement or replace the smallest count (Misra-Gries)."""
    if key in counts or len(counts) < keys_max:
        counts[key] = counts.get(key, 0) + 1
        return
    rarest = min(counts, key=counts.__getitem__)
    if counts[rarest] > 1:
        counts[rarest] -= 1
    else:
        del counts[rarest]
        counts[key] = 1


def _top_counts(counts: dict[Key, int], keys_max: int) -> dict[Key, int]:
    """Return the `keys_max` entries with the highest counts, in descending order."""
    return dict(sorted(counts.items(), key=lambda item: -item[1])[:keys_max])


def _table_capacity(memory_bytes: int, key_bytes: int, minimum: int, maximum: int) -> int:
    """Return how many keys fit in a predictor's share of `memory_bytes`, clamped to the given range."""
    return min(maximum, max(minimum, int(TABLE_SHARE * memory_bytes / key_bytes)))
