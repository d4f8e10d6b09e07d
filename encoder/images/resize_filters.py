"""Computes the fixed-point weights of antialiased bilinear and bicubic resampling along one axis.

The precision and order of each operation decide how the weights round, and therefore the presets' features.
"""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from PIL.Image import Resampling

from ..native.layers import WEIGHT_BITS, Ints

RADII: dict[int, int] = {Resampling.BILINEAR: 1, Resampling.BICUBIC: 2}
"""The supported filters, and how many pixels each reaches from its center."""
_CACHED_FILTERS_MAX = 8  # Both axes of four image sizes.


class AxisFilter(NamedTuple):
    span: range
    """The range of source pixels that the filter covers."""
    starts: Ints
    """The first pixel of each output, as an offset into `span`."""
    weights: Ints
    """(outputs, taps)"""

    def select(self, outputs: range) -> AxisFilter:
        """Return the filter of some consecutive outputs, which covers only their pixels."""
        starts, weights = self.starts[outputs.start : outputs.stop], self.weights[outputs.start : outputs.stop]
        first, last = int(starts.min()), int(starts.max())
        return AxisFilter(self.span[first : last + weights.shape[1]], starts - first, weights)

    def mirror(self, length: int) -> AxisFilter:
        """Return the filter that computes the same outputs from the reversed axis, which has `length` pixels."""
        span = range(length - self.span.stop, length - self.span.start)
        taps = self.weights.shape[1]
        return AxisFilter(span, len(span) - taps - self.starts, self.weights[:, ::-1].copy())


@lru_cache(_CACHED_FILTERS_MAX)
def design_filter(length: int, start: float, end: float, outputs: int, resample: int) -> AxisFilter:
    """Return the filter that maps the part from `start` to `end` of an axis of `length` pixels to `outputs` pixels."""
    step = float(np.float32(end) - np.float32(start)) / outputs
    centers = float(np.float32(start)) + (np.arange(outputs)[:, None] + 0.5) * step  # (outputs, 1)
    stretch = max(step, 1.0)  # Widening the filter prevents aliasing when shrinking.
    radius = RADII[resample] * stretch
    firsts = np.maximum(centers - radius + 0.5, 0).astype(np.int32)
    ends = np.minimum(centers + radius + 0.5, length).astype(np.int32)

    # All outputs get the same number of taps, which stay inside the image. The spare ones have no weight.
    taps = int((ends - firsts).max())
    positions = np.minimum(firsts, length - taps) + np.arange(taps, dtype=np.int32)  # (outputs, taps)
    shares = _evaluate(resample, np.abs((positions - centers + 0.5) * (1 / stretch)))
    shares[(positions < firsts) | (positions >= ends)] = 0
    shares /= shares.cumsum(axis=1)[:, -1:]  # Unlike `sum`, this adds in a fixed order.
    weights = (shares * (1 << WEIGHT_BITS) + np.copysign(0.5, shares)).astype(np.int32)
    span = range(positions[0, 0], positions[-1, -1] + 1)
    return AxisFilter(span, positions[:, 0] - span.start, weights)


def _evaluate(resample: int, distances: NDArray[np.float64]) -> NDArray[np.float64]:
    if resample == Resampling.BILINEAR:
        return np.maximum(1 - distances, 0)
    # The Catmull-Rom spline.
    near = (1.5 * distances - 2.5) * distances * distances + 1
    far = -0.5 * (((distances - 5) * distances + 8) * distances - 4)
    return np.select([distances < 1, distances < 2], [near, far])
