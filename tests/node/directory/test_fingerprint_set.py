"""Tests that `FingerprintSet` behaves like a built-in set."""

from __future__ import annotations

from array import array

from edgecache.node.directory.fingerprint_set import FingerprintSet
from hypothesis import given
from hypothesis import strategies as st

STEPS = st.lists(st.tuples(st.booleans(), st.integers(0, 400)), max_size=600)


@given(st.sets(st.integers(0, 400), max_size=300), STEPS)
def test_matches_builtin_set(first: set[int], steps: list[tuple[bool, int]]) -> None:
    actual, expected = FingerprintSet(), set(first)
    actual.replace(array("I", sorted(first)))
    for is_added, fingerprint in steps:
        changes = (fingerprint in expected) is not is_added
        assert (actual.add(fingerprint) if is_added else actual.discard(fingerprint)) is changes
        (expected.add if is_added else expected.discard)(fingerprint)
    actual.check()
    assert len(actual) == len(expected)
    assert [value for value in range(401) if value in actual] == sorted(expected)
    for start in range(0, 420, 10):
        assert actual.contains_any(wanted := range(start, start + 20)) is not expected.isdisjoint(wanted)
    assert list(actual.fingerprints()) == sorted(expected)
    actual.check()


def test_buffered_changes_match_in_place_changes() -> None:
    actual, expected = FingerprintSet(), set(range(0, 60_000, 3))
    actual.replace(array("I", sorted(expected)))
    for fingerprint in range(0, 3_000):
        is_added = fingerprint % 2 == 0
        assert (actual.add if is_added else actual.discard)(fingerprint) is ((fingerprint in expected) is not is_added)
        (expected.add if is_added else expected.discard)(fingerprint)
        assert (fingerprint in actual) is is_added
    actual.check()
    for start in 1, 2, 2961, 3001, 3003:  # Some of these changes are still buffered.
        assert actual.contains_any(wanted := range(start, start + 120, 6)) is not expected.isdisjoint(wanted)
    assert list(actual.fingerprints()) == sorted(expected)


@given(st.sets(st.integers(0, 400), max_size=300), st.lists(st.tuples(*2 * [st.lists(st.integers(0, 400))])))
def test_update_matches_builtin_set(first: set[int], steps: list[tuple[list[int], list[int]]]) -> None:
    actual, expected = FingerprintSet(), set(first)
    actual.replace(array("I", sorted(first)))
    for added, removed in steps:
        before = len(expected)
        expected = (expected | set(added)) - set(removed)
        assert actual.update(added, removed) == len(expected) - before
    actual.check()
    assert list(actual.fingerprints()) == sorted(expected)


def test_bulk_update_equals_individual_changes() -> None:
    actual = FingerprintSet()
    actual.update(range(0, 10_000, 2), ())
    actual.update(range(1, 100, 2), range(0, 100, 2))
    actual.check()
    assert list(actual.fingerprints())[:52] == [*range(1, 100, 2), 100, 102]
