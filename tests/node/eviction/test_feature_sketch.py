"""Tests that SimHash sketches approximate cosine similarity."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.node.eviction.feature_sketch import BITS, sketch


def similarity(first: int, second: int) -> float:
    """Estimate cosine similarity from two sketches, clamped at 0."""
    return max(0.0, float(np.cos(np.pi / BITS * (first ^ second).bit_count())))


@pytest.mark.parametrize("cosine", [1.0, 0.9, 0.5, 0.0])
def test_sketches_estimate_the_cosine_of_their_features(cosine: float) -> None:
    rng = np.random.default_rng(7)
    errors = []
    for _ in range(30):
        base, noise = np.linalg.qr(rng.standard_normal((768, 2)))[0].T.astype(np.float32)
        other = cosine * base + np.sqrt(1 - cosine**2) * noise
        errors.append(similarity(sketch(base[None]), sketch(other[None])) - cosine)
    assert abs(np.mean(errors)) < 0.15
    assert np.abs(errors).max() < 0.6


def test_a_sketch_depends_only_on_the_direction_of_the_mean() -> None:
    tokens = np.random.default_rng(1).standard_normal((4, 96)).astype(np.float32)
    assert sketch(tokens) == sketch(np.concatenate([tokens, tokens])) == sketch(7 * tokens)
    assert 0 <= sketch(tokens) < 2**64


def test_opposite_features_have_similarity_zero() -> None:
    tokens = np.ones((1, 96), np.float32)
    assert similarity(sketch(tokens), sketch(-tokens)) == 0
