"""Nodes agree on feature dimensions regardless of message order."""

from __future__ import annotations

import itertools

import pytest
from edgecache.node.catalog.feature_dimensions import DIMENSIONS_MAX, RUN_WEIGHT, FeatureDimensions
from edgecache.protocol.messages import DimensionRecord
from hypothesis import given, settings
from hypothesis import strategies as st

MINE = b"m" * 32


def node(*said: DimensionRecord) -> FeatureDimensions:
    lengths = FeatureDimensions()
    for length in said:
        lengths.merge(MINE, length)
    return lengths


@pytest.mark.parametrize("dims", list(itertools.permutations((512, 768, 1024))))
def test_concurrent_first_puts_converge_on_one_dimension(dims: tuple[int, ...]) -> None:
    nodes = [node() for _ in dims]
    for one, dim in zip(nodes, dims, strict=True):
        one.record_dimension(MINE, dim)
    said = [one.get(MINE) for one in nodes]
    assert {node(*order).get(MINE).dim for order in itertools.permutations(said)} == {1024}


def test_one_stray_feature_does_not_outweigh_many() -> None:
    many, stray = node(), node()
    many.record_dimension(MINE, 512, 1000)
    stray.record_dimension(MINE, 768)
    assert not many.merge(MINE, stray.get(MINE))
    assert stray.merge(MINE, many.get(MINE))
    assert stray.get(MINE).dim == 512


def test_more_entries_add_weight_but_keep_dimension() -> None:
    one = node()
    assert sum(one.record_dimension(MINE, 512, number) for number in range(1, 1001)) == 10
    assert not one.record_dimension(MINE, 768, 1000)
    assert one.get(MINE).dim == 512


def test_stale_record_cannot_undo_new_dimension_after_retirement() -> None:
    one = node()
    one.record_dimension(MINE, 512, 1000)
    before = one.get(MINE)
    one.retire(MINE)
    assert one.is_retired(MINE)
    assert not one.merge(MINE, before)
    assert one.record_dimension(MINE, 768)
    assert not one.merge(MINE, before)
    assert one.get(MINE).dim == 768


def test_running_encoder_determines_dimension() -> None:
    one = node(DimensionRecord(2, RUN_WEIGHT, 9))  # which nobody who runs it says
    assert one.record_running(MINE, 7)
    assert not one.record_running(MINE, 7)
    assert one.get(MINE).dim == 7


def test_put_and_retired_dimensions_survive_restart() -> None:
    one = node()
    one.record_dimension(MINE, 512)
    one.retire(b"over")
    one.record_running(b"runs", 7)
    assert set(one.persistent_records()) == {MINE, b"over"}


def test_dimension_table_is_bounded() -> None:
    one = node()
    for number in range(3 * DIMENSIONS_MAX):
        one.record_dimension(number.to_bytes(32, "big"), 4)
    assert len(one.persistent_records()) == DIMENSIONS_MAX


_said = st.builds(DimensionRecord, st.integers(0, 2), st.integers(0, 3), st.sampled_from([0, 512, 768]))


@given(said=st.lists(_said, max_size=6), order=st.randoms(use_true_random=False))
@settings(derandomize=True)
def test_nodes_with_same_records_converge(said: list[DimensionRecord], order: object) -> None:
    others = [*said, *said[:2]]  # some of it twice
    order.shuffle(others)  # type: ignore[attr-defined]
    assert node(*said).get(MINE) == node(*others).get(MINE)
