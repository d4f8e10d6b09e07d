"""Completes and rounds the entry sizes of a log. A size of 0 is unknown."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

# A simulation keeps a payload in memory for each distinct size. This ratio allows at most 256 of them.
SIZE_CLASS_RATIO = 1.05


def fill_from_encoder(sizes: NDArray[np.int64], encoders: NDArray[np.int64]) -> NDArray[np.int64]:
    """Replace each unknown size with the mean of its encoder's known ones. A miss that nobody filled has no size."""
    return np.where(sizes > 0, sizes, _mean_of_group(sizes, encoders))


def round_to_classes(sizes: NDArray[np.int64]) -> NDArray[np.int64]:
    """Replace sizes that differ by less than `SIZE_CLASS_RATIO` with their mean, which preserves the total."""
    classes = (np.log(sizes) / np.log(SIZE_CLASS_RATIO)).astype(np.int64)
    return _mean_of_group(sizes, classes)


def _mean_of_group(sizes: NDArray[np.int64], groups: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return for each entry the mean of the known sizes in its group, or 0 if there are none."""
    known_counts = np.maximum(1, np.bincount(groups, sizes > 0))
    means: NDArray[np.int64] = np.rint(np.bincount(groups, sizes) / known_counts).astype(np.int64)
    return means[groups]
