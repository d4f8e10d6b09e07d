"""`edgecache-encoder fit`: fits and validates a linear map from one encoder's features to another's.

The map is the ridge regression solution W = (XᵀX + λI)⁻¹ XᵀY, where X holds the source tokens and a column of ones, and
Y holds the target tokens. Only XᵀX and XᵀY are accumulated, so the fit itself uses constant memory. Every fifth image
is held out for validation.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from ...protocol.conversion import PAIRS_MIN, Conversion
from ...protocol.errors import ImageError, InvalidValue
from ...protocol.noted_arrays import ANY_TOKENS
from ..load import Encoder

HELD_OUT_EVERY = 5
# The penalty, relative to the mean squared value, keeps collinear columns from making the system singular. When mapping
# the bundled encoder to its INT8 version, the minimum cosine similarity on 60 of 300 CIFAR-10 images was 0.9998 for
# penalties from 0 to 1e-4, and 0.9974 for 1e-2.
RIDGE = 1e-4


def fit(source: Encoder, target: Encoder, images: Sequence[bytes], min_cosine: float) -> Conversion:
    """Fit a linear map from the features of `source` to those of `target`.

    Raises:
        InvalidValue: If the token counts differ, too few images are readable, or any held-out image has a cosine
            similarity below `min_cosine`.
    """
    if ANY_TOKENS in (source.shape[0], target.shape[0]):
        raise InvalidValue("a vision-language model's image tokens cannot be converted: encode the images again")
    if source.shape[0] != target.shape[0]:
        raise InvalidValue(
            f"{source.identity} produces {source.shape[0]} tokens but {target.identity} produces {target.shape[0]}: "
            "a linear map requires equal token counts"
        )
    equations, held_out = _NormalEquations(source.shape[1], target.shape[1]), []
    readable = 0
    for image in images:
        pair = _encode_pair(source, target, image)
        if pair is None:
            continue
        readable += 1
        if readable % HELD_OUT_EVERY:
            equations.add(*pair)
        else:
            held_out.append(pair)
    if len(held_out) < PAIRS_MIN:
        raise InvalidValue(f"{readable} readable images, at least {PAIRS_MIN * HELD_OUT_EVERY} required")
    weight, bias = equations.solve()
    cosines = [_compute_cosine(old @ weight + bias, new) for old, new in held_out]
    minimum = min(cosines)
    if minimum < min_cosine:
        raise InvalidValue(
            f"the map from {source.identity} to {target.identity} has a cosine of {minimum:.4f} on a held-out "
            f"image ({np.mean(cosines):.4f} on average), expected at least {min_cosine}"
        )
    return Conversion(
        source.identity, target.identity, weight, bias, minimum, max(minimum, float(np.mean(cosines))), len(cosines)
    )


class _NormalEquations:
    """Accumulates XᵀX and XᵀY in float64."""

    def __init__(self, dim: int, target_dim: int) -> None:
        self._xx = np.zeros((dim + 1, dim + 1))
        self._xy = np.zeros((dim + 1, target_dim))

    def add(self, old: NDArray[np.float32], new: NDArray[np.float32]) -> None:
        """Add one image's source tokens (tokens, dim) and target tokens (tokens, target dim)."""
        x = np.hstack([old, np.ones((len(old), 1), np.float32)]).astype(np.float64)
        self._xx += x.T @ x
        self._xy += x.T @ new

    def solve(self) -> tuple[NDArray[np.float32], NDArray[np.float32]]:
        """Return the ridge regression weight (dim, target dim) and bias (target dim,)."""
        dim = len(self._xx) - 1
        damping = np.full(dim + 1, RIDGE * np.trace(self._xx[:dim, :dim]) / dim)
        damping[dim] = 0.0  # Do not regularize the bias.
        solution = np.linalg.solve(self._xx + np.diag(damping), self._xy).astype(np.float32)
        return solution[:dim], solution[dim]


def _encode_pair(
    source: Encoder, target: Encoder, image: bytes
) -> tuple[NDArray[np.float32], NDArray[np.float32]] | None:
    """Return the features of `image` from both encoders, or None if either rejects it."""
    (old,), (new,) = source.encode_batch([image]), target.encode_batch([image])
    if isinstance(old, ImageError) or isinstance(new, ImageError):
        return None
    return old, new


def _compute_cosine(features: NDArray[np.float32], target: NDArray[np.float32]) -> float:
    norms = float(np.linalg.norm(features)) * float(np.linalg.norm(target))
    return min(1.0, float(np.vdot(features, target)) / norms) if norms else 0.0
