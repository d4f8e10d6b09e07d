"""Checks that another runtime or device reproduces a model's float32 features closely enough to share its identity."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np
from PIL import Image, ImageDraw

from ..runtimes import Array

LOSSLESS_COSINE = 0.9999


def make_test_images(count: int = 4) -> Iterator[Image.Image]:
    """Yield fixed images with flat areas, gradients, edges and grain. Flat areas produce the most sensitive tokens."""
    rng = np.random.default_rng(0)
    for index in range(count):
        background = rng.integers(0, 256, (1 + index, 1 + index, 3), np.uint8)
        image = Image.fromarray(background).resize((320, 320), Image.Resampling.BICUBIC)
        for _ in range(4 << index):
            corner = rng.integers(0, 280, 2)
            box = [*corner.tolist(), *(corner + rng.integers(4, 120, 2)).tolist()]
            ImageDraw.Draw(image).ellipse(box, tuple(rng.integers(0, 256, 3).tolist()))
        grainy = np.asarray(image) + rng.normal(0, 2 * index, (320, 320, 1))
        yield Image.fromarray(grainy.clip(0, 255).astype(np.uint8))


def compute_worst_cosine(actual: Array, expected: Array) -> float:
    """Return the lowest cosine similarity between corresponding tokens, or -1 if any value is not finite."""
    if not (np.isfinite(actual).all() and np.isfinite(expected).all()):
        return -1.0
    first, second = actual.astype(np.float64), expected.astype(np.float64)
    norms = np.linalg.norm(first, axis=-1) * np.linalg.norm(second, axis=-1)
    are_equal = (first == second).all(axis=-1).astype(np.float64)  # Decides for zero tokens, which a ReLU can produce.
    return float(np.divide((first * second).sum(axis=-1), norms, out=are_equal, where=norms > 0).min())
