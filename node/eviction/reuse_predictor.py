"""A small online model that predicts whether an entry will be accessed within the next turnover."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

Ints: TypeAlias = npt.NDArray[np.int64]
Bins: TypeAlias = npt.NDArray[np.uint8]
Floats: TypeAlias = npt.NDArray[np.float64]

# Times are binned by half octaves, from 1/64 of a turnover to 100 of them; the last bin means that there was no gap.
TIME_BINS = 28
COUNT_BINS = 12
RATE_BINS = 28

# Bins for the optional hints: size in half octaves, cost in octaves, stream and hours since arrival. Bin 0 means
# unknown.
SIZE_BINS, COST_BINS, STREAM_BINS, HOUR_BINS = 128, 32, 33, 25
_BINS_PER_OCTAVE = 2
_RATE_BINS_PER_OCTAVE = 3
_SHORTEST = 64.0

# Adagrad's initial step size. The forecast's mean hit ratio on four traces at three sizes is 0.4412 for 0.03 and 0.4409
# for 0.05. On six of those cases, 0.1 gives 0.4274 and 0.3 gives 0.4201.
LEARNING_RATE = 0.05


class ReusePredictor:
    """Logistic regression on binned inputs and feature crosses. A score sums one weight from each table.

    The inputs are the age of the last access, the three preceding gaps, the access count and the access rate decayed
    over two turnovers. The crosses are age × last gap, age × count, the last two gaps, and age × rate. They let the
    meaning of a gap depend on age: a frame that recurs every minute is worth keeping after 50 seconds, but not after
    70.

    If sizes vary or hints are given, seven more tables are used: size, cost, stream and hours since arrival, and each
    of these except cost crossed with age. On the edge-vision workload with seed 0, which provides size, stream and
    hour, they raise the hit ratio from 0.7150 to 0.7205.

    The model is trained online with Adagrad (J. Duchi, E. Hazan, Y. Singer, "Adaptive subgradient methods for online
    learning and stochastic optimization", JMLR 12, 2011). It predicts reuse within a horizon instead of the next access
    time, because the eviction order beyond the horizon hardly matters (Z. Song et al., "Learning relaxed Belady for
    content distribution network caching", NSDI 2020).
    """

    def __init__(self) -> None:
        time, count, rate = TIME_BINS, COUNT_BINS, RATE_BINS
        widths = [time, time, time, time, count, rate, time * time, time * count, time * time, time * rate]
        hints = (SIZE_BINS, COST_BINS, STREAM_BINS, HOUR_BINS)
        widths += [*hints, time * SIZE_BINS, time * STREAM_BINS, time * HOUR_BINS]
        self._starts = np.concatenate(([0], np.cumsum(widths[:-1])))[:, None]
        self._weights = np.zeros(sum(widths))
        self._squared_gradients = np.ones(sum(widths))

    def quantize(
        self,
        ages: Ints,
        gaps: tuple[Bins, Bins, Bins],
        counts: Bins,
        rates: Floats,
        turnover: int,
        hints: Sequence[Bins] = (),
    ) -> Bins:
        """Quantize entry statistics into model inputs of shape (6, entries), or (10, entries) with hints.

        Ages are in accesses and gaps are in quarter octaves, newest first. Both are scaled by `turnover`, the number of
        resident entries. `counts` and `rates` are plain and decayed access counts. `hints` holds sizes and costs in
        quarter octaves, streams, and hours since arrival.
        """
        logs = _BINS_PER_OCTAVE * np.log2(np.maximum(ages, 1) * (_SHORTEST / turnover))
        age = np.clip(logs.astype(np.int64) + 4, 0, TIME_BINS - 2)
        codes = np.arange(256)
        shift = math.floor(2 * _BINS_PER_OCTAVE * math.log2(_SHORTEST / turnover)) - 1
        gap_bins = np.clip(((codes + shift) // 2) + 4, 0, TIME_BINS - 2)
        gap_bins[0] = TIME_BINS - 1
        doubled = (2 * np.log2(np.maximum(codes, 1))).astype(np.int64)
        count_bins = np.minimum(np.where(codes <= 4, codes, doubled), COUNT_BINS - 1)
        rate_log = (_RATE_BINS_PER_OCTAVE * np.log2(rates + 1e-3)).astype(np.int64)
        rate = np.clip(rate_log + RATE_BINS // 2 - 2, 0, RATE_BINS - 1)
        rows = [age, *(gap_bins[gap] for gap in gaps), count_bins[counts], rate]
        if hints:
            size, cost, stream, hours = hints
            rows += [size >> 1, np.minimum(cost >> 2, COST_BINS - 1), stream, hours]
        return np.stack(rows).astype(np.uint8)

    def score(self, bins: Bins) -> Floats:
        """Return each entry's log-odds of being accessed within the horizon, given its `bins` from `quantize`."""
        return np.asarray(self._weights[self._weight_indices(bins)].sum(axis=0))

    def train(self, bins: Bins, was_accessed: npt.NDArray[np.bool_]) -> None:
        """Run one Adagrad step on `bins` from `quantize`, with one label per entry in `was_accessed`."""
        indices = self._weight_indices(bins)
        errors = 1 / (1 + np.exp(-self._weights[indices].sum(axis=0))) - was_accessed
        sums = np.bincount(indices.ravel(), np.tile(errors, len(indices)), len(self._weights))
        touched = np.flatnonzero(sums)
        gradient = sums[touched]
        self._squared_gradients[touched] += gradient * gradient
        self._weights[touched] -= LEARNING_RATE * gradient / np.sqrt(self._squared_gradients[touched])

    def _weight_indices(self, bins: Bins) -> Ints:
        """Return the index of each entry's weight in each table, with shape (tables, entries)."""
        age, last, second, third, count, rate, *hints = bins.astype(np.int64)
        indices = [
            *(age, last, second, third, count, rate),
            age * TIME_BINS + last,
            age * COUNT_BINS + count,
            last * TIME_BINS + second,
            age * RATE_BINS + rate,
        ]
        if hints:
            size, _, stream, hours = hints
            indices += [*hints, age * SIZE_BINS + size, age * STREAM_BINS + stream, age * HOUR_BINS + hours]
        stacked: npt.NDArray[np.int64] = np.stack(indices) + self._starts[: len(indices)]
        return stacked


def quarter_octave(number: int) -> int:
    """Return `floor(4 * log2(number)) + 1`, capped at 255, as a one-byte logarithmic code. Zero maps to 0."""
    return min((number * number * number * number).bit_length(), 255)


def quarter_octaves(numbers: Ints) -> Bins:
    """Return the one-byte logarithmic code (see `quarter_octave`) of each number, which must be below 2**32."""
    squares = np.square(numbers.astype(np.float64))
    return np.minimum(np.frexp(np.square(squares))[1], 255).astype(np.uint8)
