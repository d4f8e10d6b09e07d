"""Nodes agree on feature dimensions regardless of message order."""

from __future__ import annotations

import itertools

import pytest
from edgecache.node.validity.versions import feature_dimensions
from edgecache.node.validity.versions.feature_dimensions import (
    DIMENSIONS_MAX,
    RETIREMENTS_MAX,
    RUN_WEIGHT,
    FeatureDimensions,
)
from edgecache.protocol.messages import DimensionRecord
from hypothesis import given, settings
from hypothesis import strategies as st

ENCODER_DIGEST = b"m" * 32


def node(*records: DimensionRecord) -> FeatureDimensions:
    lengths = FeatureDimensions()
    for length in records:
        lengths.merge(ENCODER_DIGEST, length)
    return lengths


@pytest.mark.parametrize("dims", list(itertools.permutations((512, 768, 1024))))
def test_concurrent_first_puts_converge_on_one_dimension(dims: tuple[int, ...]) -> None:
    nodes = [node() for _ in dims]
    for table, dim in zip(nodes, dims, strict=True):
        table.record_dimension(ENCODER_DIGEST, dim)
    records = [table.get(ENCODER_DIGEST) for table in nodes]
    assert {node(*order).get(ENCODER_DIGEST).dim for order in itertools.permutations(records)} == {1024}


def test_one_stray_feature_does_not_outweigh_many() -> None:
    many, stray = node(), node()
    many.record_dimension(ENCODER_DIGEST, 512, 1000)
    stray.record_dimension(ENCODER_DIGEST, 768)
    assert not many.merge(ENCODER_DIGEST, stray.get(ENCODER_DIGEST))
    assert stray.merge(ENCODER_DIGEST, many.get(ENCODER_DIGEST))
    assert stray.get(ENCODER_DIGEST).dim == 512


def test_more_entries_add_weight_but_keep_dimension() -> None:
    table = node()
    assert sum(table.record_dimension(ENCODER_DIGEST, 512, number) for number in range(1, 1001)) == 10
    assert not table.record_dimension(ENCODER_DIGEST, 768, 1000)
    assert table.get(ENCODER_DIGEST).dim == 512


def test_stale_record_cannot_undo_new_dimension_after_retirement() -> None:
    table = node()
    table.record_dimension(ENCODER_DIGEST, 512, 1000)
    before = table.get(ENCODER_DIGEST)
    table.retire(ENCODER_DIGEST)
    assert table.is_retired(ENCODER_DIGEST)
    assert not table.merge(ENCODER_DIGEST, before)
    assert table.record_dimension(ENCODER_DIGEST, 768)
    assert not table.merge(ENCODER_DIGEST, before)
    assert table.get(ENCODER_DIGEST).dim == 768


def test_running_encoder_determines_dimension() -> None:
    table = node(DimensionRecord(2, RUN_WEIGHT, 9))  # No node that runs the encoder reports this dimension.
    assert table.record_running(ENCODER_DIGEST, 7)
    assert not table.record_running(ENCODER_DIGEST, 7)
    assert table.get(ENCODER_DIGEST).dim == 7


def test_put_and_retired_dimensions_survive_restart() -> None:
    table = node()
    table.record_dimension(ENCODER_DIGEST, 512)
    table.retire(b"over")
    table.record_running(b"runs", 7)
    assert set(table.persistent_records()) == {ENCODER_DIGEST, b"over"}


def test_dimension_table_is_bounded() -> None:
    table = node()
    for number in range(3 * DIMENSIONS_MAX):
        table.record_dimension(number.to_bytes(32, "big"), 4)
    assert len(table.persistent_records()) == DIMENSIONS_MAX


_records = st.builds(DimensionRecord, st.integers(0, 2), st.integers(0, 3), st.sampled_from([0, 512, 768]))


@given(records=st.lists(_records, max_size=6), order=st.randoms(use_true_random=False))
@settings(derandomize=True)
def test_nodes_with_same_records_converge(records: list[DimensionRecord], order: object) -> None:
    others = [*records, *records[:2]]  # Some records arrive twice.
    order.shuffle(others)  # type: ignore[attr-defined]
    assert node(*records).get(ENCODER_DIGEST) == node(*others).get(ENCODER_DIGEST)


def test_full_table_keeps_the_dimensions_that_changed_most_recently(monkeypatch):
    monkeypatch.setattr(feature_dimensions, "DIMENSIONS_MAX", 2)
    dimensions = FeatureDimensions()
    for encoder, count in (b"a", 1), (b"b", 1), (b"a", 2), (b"c", 1):
        dimensions.record_dimension(encoder, 4, count)
    assert dimensions.persistent_records().keys() == {b"a", b"c"}


@pytest.mark.parametrize(("before", "after"), [(3, 4), (RETIREMENTS_MAX, RETIREMENTS_MAX)])
def test_retirements_are_counted_one_at_a_time_up_to_their_limit(before, after):
    dimensions = FeatureDimensions()
    for encoder in b"retired", b"overridden":
        dimensions.merge(encoder, DimensionRecord(before, feature_dimensions.RUN_WEIGHT, 8))
    dimensions.retire(b"retired")
    dimensions.record_running(b"overridden", 4)
    assert dimensions.get(b"retired").ends == dimensions.get(b"overridden").ends == after
