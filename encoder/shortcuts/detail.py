"""Measures image detail. Low-detail images can be encoded at a lower resolution or with larger patches.

The metric is the entropy of the differences between neighboring gray levels: zero for a blank wall and a few bits for
foliage. The more common entropy of the levels themselves would rate a smooth gradient high and a checkerboard low.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

_BINS = 64
_RANGE = 4.0  # In standard deviations of the training images, the unit of normalized pixels.


def measure_detail_bits(pixels: NDArray[np.float32]) -> float:
    """Return the entropy in bits of the differences between neighboring normalized pixels (3, height, width)."""
    gray = pixels.mean(axis=0)
    differences = np.concatenate([np.diff(gray, axis=0).ravel(), np.diff(gray, axis=1).ravel()])
    counts, _ = np.histogram(differences.clip(-_RANGE, _RANGE), _BINS, (-_RANGE, _RANGE))
    probabilities = counts[counts > 0] / counts.sum()
    return float(-(probabilities * np.log2(probabilities)).sum()) + 0.0  # Adding 0.0 avoids -0.0.
