"""Tests for plain-text tables."""

from edgecache.common.columns import format_columns

ROWS = [("node", "hits", ""), ("a", "7", "")]


def test_columns_are_left_aligned_without_trailing_spaces() -> None:
    assert format_columns(ROWS) == ["node  hits", "a     7"]
    assert format_columns([]) == []


def test_numeric_columns_are_right_aligned() -> None:
    assert format_columns(ROWS, numeric=True) == ["node  hits", "a        7"]
