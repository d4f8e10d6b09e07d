"""Tests for the vector table and its sign codes."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.node.lookup import vectors as module
from edgecache.node.lookup.vectors import VectorTable, normalize

from tests.bench.similar_recall import build_table, finish, measure_recall


@pytest.mark.parametrize("exact_bytes", [0, 500, 1 << 20])
def test_table_matches_a_dict(monkeypatch: pytest.MonkeyPatch, exact_bytes: int) -> None:
    monkeypatch.setattr(module, "BLOCK_ROWS_MAX", 8)
    monkeypatch.setattr(module, "_TAGS", 4)  # Forces collisions.
    rng = np.random.default_rng(7)
    table, model = VectorTable(8, exact_bytes), {}
    for _ in range(200):
        digest = int(rng.integers(40)).to_bytes(32, "little")
        vector, query = normalize(rng.standard_normal((2, 8), np.float32))
        finish(table.discard({digest}))
        model.pop(digest, None)
        if rng.random() < 0.6:
            model[digest] = vector
            assert table.add([digest], vector[None], 1 << 20) == 1
        expected = {digest: float(vector @ query) for digest, vector in model.items()}
        assert len(table) == len(model)
        assert finish(table.shortlist(query, 40)) == pytest.approx(expected, abs=1e-6 if table.is_exact else 0.15)


@pytest.mark.parametrize("dim", [3, 192, 768, 2048])
def test_recall_survives_a_shared_offset_and_outlier_channels(dim: int) -> None:
    rng = np.random.default_rng(dim)
    vectors = rng.standard_normal((5010, 48), np.float32) @ rng.standard_normal((48, dim), np.float32) + 50
    vectors[:, 0] *= 10
    queries, vectors = np.split(normalize(vectors), [10])
    table = build_table(vectors)
    assert measure_recall(table, vectors, queries)[0] >= 0.95


def test_numpy_1_gives_the_same_shortlist(monkeypatch: pytest.MonkeyPatch) -> None:
    vectors = normalize(np.random.default_rng(0).standard_normal((500, 64), np.float32))
    table = build_table(vectors)
    expected = finish(table.shortlist(vectors[0], 3))
    monkeypatch.delattr(np, "bitwise_count", raising=False)
    assert finish(table.shortlist(vectors[0], 3)) == expected


@pytest.mark.parametrize("exact_bytes", [0, 1000])
def test_zero_vector_has_zero_similarity(exact_bytes: int) -> None:
    table, query = VectorTable(2, exact_bytes), np.array([1, 0], np.float32)
    assert finish(table.shortlist(query, 3)) == {}
    table.add([bytes(32)], normalize(np.zeros((1, 2), np.float32)), 1000)
    assert finish(table.shortlist(query, 3)) == {bytes(32): 0.0}
