"""Tests for nearest-neighbor search."""

from __future__ import annotations

import random

import numpy as np
import pytest
from edgecache.node.lookup import vectors as module
from edgecache.node.lookup.vectors import VectorTable, normalize


def test_nearest_matches_a_naive_search(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "BLOCK_ROWS", 4)
    rng, numbers = random.Random(7), np.random.default_rng(7)
    vectors, plain = VectorTable(8), {}
    for _ in range(500):
        key = bytes([rng.randrange(40)])
        if rng.random() < 0.4:
            vectors.discard(key)
            plain.pop(key, None)
        else:
            plain[key] = numbers.normal(size=8).astype(np.float32)
            vectors.put(key, plain[key])
        vectors.check()
        wanted = numbers.normal(size=8).astype(np.float32)
        cosines = {key: float(normalize(vector) @ normalize(wanted)) for key, vector in plain.items()}
        expected = sorted(cosines, key=lambda key: -cosines[key])[:5]
        found = vectors.nearest(wanted, 5)
        assert [key for key, _ in found] == expected
        assert [cosine for _, cosine in found] == pytest.approx([cosines[key] for key in expected], abs=1e-6)


def test_zero_vector_has_zero_similarity() -> None:
    vectors = VectorTable(2)
    assert vectors.nearest(np.ones(2, np.float32), 3) == []
    vectors.put(b"zeros", np.zeros(2, np.float32))
    assert vectors.nearest(np.ones(2, np.float32), 3) == [(b"zeros", 0.0)]
