"""Compares features token by token. A mean alone hides the few tokens that an optimization destroys."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ..runtimes import Array

LOSSLESS_COSINE = 0.9999
"""The worst token cosine at which a float32 export or profile shares the plain model's identity."""
ACCURATE_COSINE = 0.99
INACCURATE_SHARE_MAX = 0.01
WORST_LOSS_FACTOR = 10
"""By default, the worst token may lose this many times the cosine similarity that the mean may lose."""


def default_token_cosine(cosine_min: float) -> float:
    """Return the minimum for the worst token that goes with a minimum mean: 0.9 for 0.99, and 0.99 for 0.999."""
    return max(-1.0, 1 - WORST_LOSS_FACTOR * (1 - cosine_min))


class TokenFidelity(NamedTuple):
    """The cosine similarities of tokens to their baseline. A token that is not finite counts as -1."""

    mean: float
    worst: float
    inaccurate_share: float
    """The fraction of tokens below `ACCURATE_COSINE`."""

    @classmethod
    def measure(cls, features: Array, baseline: Array) -> TokenFidelity:
        """Compare two arrays (..., dim) in float64."""
        pairs = (features, baseline), (features, features), (baseline, baseline)
        with np.errstate(invalid="ignore"):
            dot, left, right = (np.einsum("...i,...i", *pair, dtype=np.float64) for pair in pairs)
            cosines = np.where(left + right == 0, 1.0, np.nan_to_num(dot / np.sqrt(left * right), nan=-1.0))
        return cls(float(cosines.mean()), float(cosines.min()), float((cosines < ACCURATE_COSINE).mean()))

    @property
    def is_accurate(self) -> bool:
        """Whether at most 1% of the tokens are below 0.99, and none is below 0.9."""
        return self.inaccurate_share <= INACCURATE_SHARE_MAX and self.worst >= default_token_cosine(ACCURATE_COSINE)

    def __str__(self) -> str:
        return (
            f"token cosine {self.mean:.4f}, worst {self.worst:.4f}, {self.inaccurate_share:.1%} below {ACCURATE_COSINE}"
        )
