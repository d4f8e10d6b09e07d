"""Tests for the vector table and its sign codes."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.node.search import sign_codes, vectors
from edgecache.node.search import vectors as module
from edgecache.node.search.sign_codes import Query, SignCodes, code_bytes
from edgecache.node.search.vectors import BLOCK_ROWS_MIN, Embeddings, VectorTable
from edgecache.protocol import native
from edgecache.protocol.pooling import normalize

from benchmarks.search.similar_recall import build_table, finish, measure_recall, search
from tests.spies import watch

from .helpers import VECTORS, key

DIM, PLENTY = 8, 1 << 30
EXACT_ROW_BYTES = vectors._ROW_BYTES + 4 * DIM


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
            assert table.add(Embeddings([digest], vector[None]), 1 << 20) == 1
        assert len(table) == len(model)
        assert sorted(finish(table.shortlist(query, 40)).take_batch(40)) == sorted(model)


@pytest.mark.slow
@pytest.mark.parametrize("dim", [3, 192, 768, 2048])
def test_recall_survives_a_shared_offset_and_outlier_channels(dim: int) -> None:
    rng = np.random.default_rng(dim)
    vectors = rng.standard_normal((5010, 48), np.float32) @ rng.standard_normal((48, dim), np.float32) + 50
    vectors[:, 0] *= 10
    queries, vectors = np.split(normalize(vectors), [10])
    table = build_table(vectors)
    assert measure_recall(table, vectors, queries)[0] >= 0.95


@pytest.mark.parametrize("bits", [1, 2, 3])
@pytest.mark.parametrize("dim", [100, 384, 768, 1152])
def test_bounds_hold_and_do_not_depend_on_the_extension(monkeypatch: pytest.MonkeyPatch, bits: int, dim: int) -> None:
    vectors = normalize(np.random.default_rng(0).standard_normal((1001, dim), np.float32) + 1)
    codes, query = SignCodes(1001, normalize(vectors.mean(axis=0)), bits), Query(vectors[0])
    codes.write(np.arange(1001), vectors)
    bounds = codes.bound(query)
    slack = bounds - vectors @ vectors[0]
    assert (slack > 0).mean() > 0.97
    assert slack.mean() < (0.04 / bits if dim <= 768 else 0.08)
    monkeypatch.setattr(native, "is_built", False)
    assert np.array_equal(codes.bound(query), bounds)


def test_growing_table_gives_up_its_extra_bits() -> None:
    vectors = normalize(np.random.default_rng(0).standard_normal((2000, 64), np.float32))
    rows = Embeddings([row.to_bytes(32, "big") for row in range(2000)], vectors)
    grown, coarse = VectorTable(64, 0, 100_000), VectorTable(64, 0)
    for table in (grown, coarse):
        table.add(rows, 1 << 20)
    assert grown.nbytes == coarse.nbytes
    assert measure_recall(grown, vectors, vectors[:5]) == measure_recall(coarse, vectors, vectors[:5])


def test_spare_memory_saves_reranks() -> None:
    queries, vectors = np.split(normalize(np.random.default_rng(0).standard_normal((2005, 768), np.float32)), [5])
    coarse, fine = (measure_recall(build_table(vectors, spare), vectors, queries) for spare in (0, 1 << 20))
    assert min(coarse[0], fine[0]) >= 0.95
    assert fine[1] < coarse[1] / 5


@pytest.mark.parametrize("value", [0, 1, 1e-40, 1e38])
@pytest.mark.parametrize("spare_bytes", [0, 1 << 20])
def test_identical_vectors_end_the_search_immediately(value: float, spare_bytes: int) -> None:
    vectors, query = normalize(np.full((100, 4), value, np.float32)), np.array([1, 0, 0, 0], np.float32)
    assert vectors[0, 0] == (0.5 if value else 0)
    found, reranked = search(build_table(vectors, spare_bytes), query, vectors @ query)
    assert len(found) == reranked == 10


@pytest.mark.skipif(not native.is_built, reason="needs the C extension")
@pytest.mark.parametrize("sizes", [(3073, 3072, 128), (3072, 3071, 128), (3072, 3072, 124)])
def test_kernel_rejects_buffers_of_the_wrong_size(sizes: tuple[int, ...]) -> None:
    with pytest.raises(ValueError, match="bytes"):
        native.scan_codes(*map(bytearray, sizes))


def test_reranking_rejects_a_row_whose_labels_no_longer_match():
    rows = Embeddings([b"a", b"b"], np.eye(2, dtype=np.float32), np.array([1, 2]))
    query = np.array([1, 0], np.float32)
    assert rows.compare(query, None).tolist() == [1, 0]
    assert rows.compare(query, lambda labels: labels == 2).tolist() == [-np.inf, 0]


def test_shortlist_of_a_large_table_keeps_the_best_rows_of_every_block(monkeypatch):
    monkeypatch.setattr(vectors, "SHORTLIST_MIN", 4)
    monkeypatch.setattr(vectors, "EXACT_BLOCK_BYTES_MAX", 60_000)
    table, digests = VectorTable(256, 1 << 30), [key(number).digest for number in range(len(VECTORS))]
    table.add(Embeddings(digests, VECTORS), 1 << 30)
    steps = table.shortlist(VECTORS[0], 1)
    with pytest.raises(StopIteration) as end:
        [next(steps) for _ in VECTORS]
    batches = iter(lambda: end.value.value.take_batch(100), [])
    assert [digest for batch in batches for digest in batch] == [
        digests[at] for at in np.argsort(-VECTORS @ VECTORS[0])[:20]
    ]


def rows(count, attributes=None):
    values = normalize(np.random.default_rng(0).standard_normal((count, DIM), np.float32))
    return Embeddings([row.to_bytes(32, "big") for row in range(count)], values, attributes)


def coded_row_bytes(bits):
    return vectors._ROW_BYTES + code_bytes(bits)


def test_attributes_count_against_the_budget_and_filter_the_shortlist():
    table, row_bytes = VectorTable(DIM, PLENTY), EXACT_ROW_BYTES + 8
    assert table.add(rows(20, np.arange(20, dtype=np.int64)), 10 * row_bytes) == 10
    assert table.nbytes == 10 * row_bytes
    shortlist = finish(table.shortlist(rows(1).vectors[0], 5, lambda numbers: numbers >= 8))
    assert sorted(digest[-1] for digest in shortlist.take_batch(5)) == [8, 9]


def test_discarded_rows_are_reused_in_a_full_table():
    table, limit = VectorTable(DIM, PLENTY), 10 * EXACT_ROW_BYTES
    table.add(first := rows(10), limit)
    finish(table.discard(set(first.digests[:3])))
    assert table.add(rows(5), limit) == 3


@pytest.mark.parametrize(
    ("expected_rows", "allocated"), [(0, 2 * BLOCK_ROWS_MIN), (1000, 1000), (100_000, 9 * BLOCK_ROWS_MIN)]
)
def test_second_block_holds_the_expected_rows_but_at_most_eight_times_the_first(expected_rows, allocated):
    table = VectorTable(DIM, PLENTY, expected_rows=expected_rows)
    for count in BLOCK_ROWS_MIN, 1:
        table.add(rows(count), PLENTY)
    assert table.nbytes == allocated * EXACT_ROW_BYTES


@pytest.mark.parametrize("bits", [1, 2, 3])
def test_codes_get_as_many_bits_as_the_budget_has_for_all_expected_rows(bits):
    table = VectorTable(DIM, 0, 600 * coded_row_bytes(bits), expected_rows=600)
    for count in BLOCK_ROWS_MIN, 600 - BLOCK_ROWS_MIN:
        table.add(rows(count), PLENTY)
    assert table.nbytes == 600 * coded_row_bytes(bits)


def test_rows_beyond_the_budget_for_fine_codes_get_one_bit():
    table = VectorTable(DIM, 0, BLOCK_ROWS_MIN * coded_row_bytes(3))
    table.add(rows(2 * BLOCK_ROWS_MIN), PLENTY)
    assert table.nbytes == BLOCK_ROWS_MIN * (coded_row_bytes(3) + coded_row_bytes(1))


def test_shortlist_ignores_rows_below_those_that_it_has_collected(monkeypatch):
    monkeypatch.setattr(vectors, "SHORTLIST_MIN", 4)
    table, query = VectorTable(DIM, PLENTY), rows(1).vectors[0]
    table.add(rows(4 * BLOCK_ROWS_MIN), PLENTY)
    offers = watch(monkeypatch, vectors._TopRows, "add")
    finish(table.shortlist(query, 1))
    first, *later = (len(call.args[1]) for call in offers.call_args_list)
    assert first == BLOCK_ROWS_MIN
    assert max(later) < BLOCK_ROWS_MIN / 4


def test_bound_is_tighter_for_a_row_that_resembles_the_query():
    values = normalize(np.random.default_rng(0).standard_normal((64, sign_codes.COORDINATES), np.float32))
    codes = SignCodes(64, normalize(values.mean(axis=0)), 1)
    codes.write(np.arange(64), values)
    slack = codes.bound(Query(values[0])) - values @ values[0]
    assert 0 < slack[0] < slack[1:].mean() / 2
