"""Nodes agree on feature dimensions regardless of message order."""

from __future__ import annotations

import itertools

import pytest
from edgecache.node.validity.lengths import LENGTHS_MAX, RUN_WEIGHT, Lengths
from edgecache.protocol.messages import Length
from hypothesis import given, settings
from hypothesis import strategies as st

MINE = b"m" * 32


def node(*said: Length) -> Lengths:
    lengths = Lengths()
    for length in said:
        lengths.hear(MINE, length)
    return lengths


@pytest.mark.parametrize("dims", list(itertools.permutations((512, 768, 1024))))
def test_concurrent_first_puts_converge_on_one_dimension(dims: tuple[int, ...]) -> None:
    nodes = [node() for _ in dims]
    for one, dim in zip(nodes, dims, strict=True):
        one.is_there(MINE, dim)
    said = [one.of(MINE) for one in nodes]
    assert {node(*order).of(MINE).dim for order in itertools.permutations(said)} == {1024}


def test_one_stray_feature_does_not_outweigh_many() -> None:
    many, stray = node(), node()
    many.is_there(MINE, 512, 1000)
    stray.is_there(MINE, 768)
    assert not many.hear(MINE, stray.of(MINE))
    assert stray.hear(MINE, many.of(MINE))
    assert stray.of(MINE).dim == 512


def test_more_entries_add_weight_but_keep_dimension() -> None:
    one = node()
    assert sum(one.is_there(MINE, 512, number) for number in range(1, 1001)) == 10
    assert not one.is_there(MINE, 768, 1000)
    assert one.of(MINE).dim == 512


def test_stale_record_cannot_undo_new_dimension_after_retirement() -> None:
    one = node()
    one.is_there(MINE, 512, 1000)
    before = one.of(MINE)
    one.end(MINE)
    assert one.is_over(MINE)
    assert not one.hear(MINE, before)
    assert one.is_there(MINE, 768)
    assert not one.hear(MINE, before)
    assert one.of(MINE).dim == 768


def test_running_encoder_determines_dimension() -> None:
    one = node(Length(2, RUN_WEIGHT, 9))  # which nobody who runs it says
    assert one.runs(MINE, 7)
    assert not one.runs(MINE, 7)
    assert one.of(MINE).dim == 7


def test_put_and_retired_dimensions_survive_restart() -> None:
    one = node()
    one.is_there(MINE, 512)
    one.end(b"over")
    one.runs(b"runs", 7)
    assert set(one.settled()) == {MINE, b"over"}


def test_dimension_table_is_bounded() -> None:
    one = node()
    for number in range(3 * LENGTHS_MAX):
        one.is_there(number.to_bytes(32, "big"), 4)
    assert len(one.settled()) == LENGTHS_MAX


_said = st.builds(Length, st.integers(0, 2), st.integers(0, 3), st.sampled_from([0, 512, 768]))


@given(said=st.lists(_said, max_size=6), order=st.randoms(use_true_random=False))
@settings(derandomize=True)
def test_nodes_with_same_records_converge(said: list[Length], order: object) -> None:
    others = [*said, *said[:2]]  # some of it twice
    order.shuffle(others)  # type: ignore[attr-defined]
    assert node(*said).of(MINE) == node(*others).of(MINE)
