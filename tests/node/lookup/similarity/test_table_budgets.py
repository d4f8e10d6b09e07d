"""How a vector table spends its memory, and how little work a shortlist does."""

import numpy as np
import pytest
from edgecache.node.lookup.similarity import sign_codes, vectors
from edgecache.node.lookup.similarity.sign_codes import Query, SignCodes, code_bytes
from edgecache.node.lookup.similarity.vectors import BLOCK_ROWS_MIN, Embeddings, VectorTable
from edgecache.protocol.pooling import normalize

from benchmarks.similar_recall import finish
from tests.spies import watch

DIM, PLENTY = 8, 1 << 30
EXACT_ROW_BYTES = vectors._ROW_BYTES + 4 * DIM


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
