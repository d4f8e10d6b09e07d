"""Tests for motion compensation of tokens."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.protocol.errors import InvalidValue

from benchmarks.encoders.experimental.motion import PATCH, warp_features

RNG = np.random.default_rng(1)
BEFORE = RNG.random((10 * PATCH, 12 * PATCH), dtype=np.float32)
TOKENS = RNG.random((1 + 10 * 12, 6), dtype=np.float32)


def test_static_frame_preserves_tokens() -> None:
    given = warp_features(TOKENS, BEFORE, BEFORE)
    assert np.array_equal(given.features, TOKENS)
    assert given.residual.max() == 0


def test_tokens_follow_motion() -> None:
    given = warp_features(TOKENS, BEFORE, np.roll(BEFORE, PATCH, 1))
    before, after = (tokens[1:].reshape(10, 12, 6) for tokens in (TOKENS, given.features))
    assert np.allclose(after[:, 1:], before[:, :-1])
    assert np.array_equal(given.features[0], TOKENS[0])


def test_new_content_has_high_residual() -> None:
    after = BEFORE.copy()
    after[:PATCH, :PATCH] = 1 - after[:PATCH, :PATCH]
    assert warp_features(TOKENS, BEFORE, after).residual.argmax() == 0


def test_frame_size_must_match_token_grid() -> None:
    with pytest.raises(InvalidValue, match="expected 8 pixels per token along each side"):
        warp_features(TOKENS, BEFORE, BEFORE[1:])
