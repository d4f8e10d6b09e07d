"""Scores entries by access frequency, uniqueness and the cost of recomputing them."""

from __future__ import annotations

import math
from array import array
from collections import deque
from collections.abc import Callable
from typing import Generic, NamedTuple, TypeAlias, cast

import numpy as np
import numpy.typing as npt

from .feature_sketch import BITS
from .policy import EvictionHints, Key
from .reuse_predictor import quarter_octave
from .slots import SlotMap

Ints: TypeAlias = npt.NDArray[np.int64]
Floats: TypeAlias = npt.NDArray[np.float64]

# The initial weights of frequency, uniqueness and cost, and the bounds on each weight.
WEIGHTS = (0.5, 0.3, 0.2)
WEIGHT_MIN, WEIGHT_MAX = 0.05, 0.9
LEARNING_RATE = 0.5

# An access from this many turnovers ago has about a third of its original weight.
FREQUENCY_TURNOVERS = 2.0

# Sketches are split into bands for locality-sensitive hashing. Two sketches share a band with a probability of 92% at
# cosine similarity 0.95, 76% at 0.9 and 10% at 0.5.
BANDS, BAND_BITS = 6, 10

SAMPLE_SIZE, SAMPLES_MAX = 64, 256


class _Sample(NamedTuple):
    """Keys and their importance terms, saved for training one turnover later."""

    sampled_at: int
    keys: list[object]
    terms: Floats


class ImportanceModel(Generic[Key]):
    """Computes α · frequency + β · uniqueness + γ · cost with learned weights, in O(1) time per entry.

    - Frequency is the sum of the recorded accesses, each decayed by its age.
    - Uniqueness is 1 minus the cosine similarity to the nearest entry at admission, estimated from sketches. The
      candidates are the newest entries in each matching LSH band (P. Indyk, R. Motwani, "Approximate nearest
      neighbors", STOC 1998). If the neighbor is evicted, the next entry in its slot acts as a random one.
    - Cost is the time to produce the entry in milliseconds, multiplied by its size.

    Terms are scaled to [0, 1] as x / (x + mean), and unknown terms are 0.5.

    The model samples some entries and checks one turnover later which were accessed, weighting each access by relative
    cost. A term's weight grows with how far the accessed entries exceeded its mean (multiplicative weights: Y. Freund,
    R. Schapire, JCSS 55, 1997). Cost therefore gains weight by saving time, and the other terms by predicting accesses.

    The model uses 13 bytes per entry and 24 KiB for the band tables.
    """

    def __init__(self, slots: SlotMap[Key], last: array[int]) -> None:
        """Add the model's columns to `slots`. `last` is the policy's column of last access times, 0 for a free slot."""
        self.weights = np.array(WEIGHTS)
        self._slots = slots
        self._last = last
        self._costs = array("B")  # In quarter octaves, or 0 if unknown.
        self._sketches = array("Q")  # 0 if unknown
        self._nearest = array("I")  # slot + 1 of the most similar entry, 0 if none
        self._bands = tuple(array("I", bytes(4 << BAND_BITS)) for _ in range(BANDS))  # slot + 1 of the newest
        self._mean = 0.0
        self._samples: deque[_Sample] = deque(maxlen=SAMPLES_MAX)
        for column in (self._costs, self._sketches, self._nearest):
            column.frombytes(bytes(column.itemsize * len(slots.keys)))
        slots.columns += (self._costs, self._sketches, self._nearest)

    def admit(self, slot: int, size: int, hints: EvictionHints) -> None:
        """Record the cost, sketch and nearest neighbor of the new entry in `slot`."""
        self._costs[slot] = quarter_octave(int(1000 * hints.cost_ms * size)) if hints.cost_ms else 0
        self._sketches[slot] = hints.sketch or 0
        self._nearest[slot] = self._index_sketch(slot, hints.sketch) if hints.sketch else 0

    def score(
        self, slots: Ints, accesses: list[Ints], now: int, turnover: int, last_access: Callable[[Key], int]
    ) -> Floats:
        """Return each slot's importance relative to the mean, and run a training step.

        `accesses` holds one array of access times per history position, aligned with `slots`, with 0 for none.
        `turnover` is the number of resident entries. `last_access` returns the last known access time of a resident or
        evicted key.
        """
        terms = self._terms(slots, accesses, now, turnover)
        self._train(now, turnover, last_access)
        stride = max(1, len(slots) // SAMPLE_SIZE)
        keys = [self._slots.keys[slot] for slot in slots[::stride].tolist()]
        self._samples.append(_Sample(now, [*keys], terms[:, ::stride].copy()))
        importance = np.asarray(self.weights @ terms)
        share = len(slots) / turnover  # The fraction of all entries being scored.
        self._mean += share * (float(importance.mean()) - self._mean) if self._mean else float(importance.mean())
        relative: npt.NDArray[np.float64] = importance / self._mean
        return relative

    def check(self) -> None:
        """Assert that the weights sum to 1 and the training samples are bounded."""
        assert abs(self.weights.sum() - 1) < 1e-9
        assert len(self._samples) <= SAMPLES_MAX

    def _terms(self, slots: Ints, accesses: list[Ints], now: int, turnover: int) -> Floats:
        """Return frequency, uniqueness and cost in [0, 1], with shape (3, entries). See `score` for the arguments."""
        frequencies = np.zeros(len(slots))
        for access in accesses:
            frequencies += np.where(access > 0, np.exp((access - now) / (FREQUENCY_TURNOVERS * turnover)), 0)
        codes = np.frombuffer(self._costs, np.uint8)[slots].astype(np.float64)
        costs = np.where(codes > 0, np.exp2(codes / 4), 0)
        sketches = np.frombuffer(self._sketches, np.uint64)
        nearest = np.frombuffer(self._nearest, np.uint32)[slots].astype(np.int64)
        distances = _hamming_distances(sketches[slots], sketches[np.maximum(nearest - 1, 0)])
        unique = np.where(nearest > 0, 1 - np.maximum(0, np.cos(math.pi / BITS * distances)), 1)
        unique = np.where(sketches[slots] > 0, unique, 0.5)
        return np.stack([_normalize(frequencies), unique, _normalize(costs)])

    def _index_sketch(self, slot: int, sketch: int) -> int:
        """Add `slot` to the LSH tables and return its nearest neighbor's slot plus 1, or 0 if there is none."""
        nearest, best_distance = 0, BITS + 1
        for band, table in enumerate(self._bands):
            bucket = sketch >> band * BAND_BITS & (1 << BAND_BITS) - 1
            other = table[bucket]
            table[bucket] = slot + 1
            if other and other != slot + 1 and self._last[other - 1]:
                distance = (self._sketches[other - 1] ^ sketch).bit_count()
                if distance < best_distance:
                    nearest, best_distance = other, distance
        return nearest

    def _train(self, now: int, turnover: int, last_access: Callable[[Key], int]) -> None:
        """Update the weights from the oldest sample once it is a turnover old."""
        if not self._samples or self._samples[0].sampled_at + turnover > now:
            return
        sampled_at, keys, terms = self._samples.popleft()
        was_accessed = np.array([last_access(cast(Key, key)) > sampled_at for key in keys])
        # The third term is x / (x + mean), so this is x / mean; 1 for an unknown cost.
        relative_cost = terms[2] / np.maximum(1 - terms[2], 1e-3)
        if was_accessed.any():
            gain = np.average(terms[:, was_accessed], axis=1, weights=relative_cost[was_accessed] + 1e-9) - terms.mean(
                axis=1
            )
            weights = np.clip(self.weights * np.exp(LEARNING_RATE * gain), WEIGHT_MIN, WEIGHT_MAX)
            self.weights = weights / weights.sum()


def _normalize(values: Floats) -> Floats:
    """Scale positive values to x / (x + mean), and map unknown (zero) values to 0.5."""
    known = values > 0
    if not known.any():
        return np.full(len(values), 0.5)
    return np.where(known, values / (values + values[known].mean()), 0.5)


def _hamming_distances(one: npt.NDArray[np.uint64], other: npt.NDArray[np.uint64]) -> Ints:
    """Return the number of differing bits in each pair of sketches."""
    octets = np.bitwise_xor(one, other).view(np.uint8).reshape(-1, 8)
    return np.asarray(_POPCOUNT[octets].sum(axis=1))


_POPCOUNT = np.array([bits.bit_count() for bits in range(256)], np.int64)
