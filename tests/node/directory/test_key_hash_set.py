"""Tests that `KeyHashSet` behaves like a built-in set."""

from __future__ import annotations

import random
from array import array

import numpy as np
import pytest
from edgecache.node.directory import key_hash_set
from edgecache.node.directory.key_hash_set import KeyHashSet
from hypothesis import given
from hypothesis import strategies as st

from tests.spies import watch

STEPS = st.lists(st.tuples(st.booleans(), st.integers(0, 400)), max_size=600)


@given(st.sets(st.integers(0, 400), max_size=300), STEPS)
def test_matches_builtin_set(first: set[int], steps: list[tuple[bool, int]]) -> None:
    actual, expected = KeyHashSet(), set(first)
    actual.replace(array("I", sorted(first)))
    for is_added, key_hash in steps:
        changes = (key_hash in expected) is not is_added
        assert (actual.add(key_hash) if is_added else actual.discard(key_hash)) is changes
        (expected.add if is_added else expected.discard)(key_hash)
    actual.check()
    assert len(actual) == len(expected)
    assert [value for value in range(401) if value in actual] == sorted(expected)
    for start in range(0, 420, 10):
        assert actual.contains_any(wanted := range(start, start + 20)) is not expected.isdisjoint(wanted)
    assert list(actual.key_hashes()) == sorted(expected)
    actual.check()


@pytest.mark.parametrize(("typecode", "low_bits"), [("I", 0), ("Q", 32)])
def test_shards_split_without_changing_the_contents(monkeypatch, typecode, low_bits):
    monkeypatch.setattr(key_hash_set, "SHARD_KEYS_MAX", 4)
    rng, actual = random.Random(0), KeyHashSet(typecode)
    values = [0, 2 ** (32 + low_bits) - 1, *(rng.getrandbits(32 + low_bits) for _ in range(1000))]
    actual.replace(array(typecode, sorted(values[:100])))
    assert all(map(actual.add, values[100:]))
    assert all(map(actual.discard, values[300:]))
    actual.check()
    assert list(actual.key_hashes()) == sorted(values[:300])
    prefixes = [value >> low_bits for value in values]
    assert [prefix for prefix in prefixes if actual.has_prefix(prefix, low_bits)] == prefixes[:300]
    assert actual.select_missing(np.array(sorted(prefixes), np.uint32), low_bits).tolist() == sorted(prefixes[300:])


@given(st.sets(st.integers(0, 400), max_size=300), st.lists(st.tuples(*2 * [st.lists(st.integers(0, 400))])))
def test_update_matches_builtin_set(first: set[int], steps: list[tuple[list[int], list[int]]]) -> None:
    actual, expected = KeyHashSet(), set(first)
    actual.replace(array("I", sorted(first)))
    for added, removed in steps:
        before = len(expected)
        expected = (expected | set(added)) - set(removed)
        assert actual.update(added, removed) == len(expected) - before
    actual.check()
    assert list(actual.key_hashes()) == sorted(expected)


def test_bulk_update_equals_individual_changes() -> None:
    actual = KeyHashSet()
    actual.update(range(0, 10_000, 2), ())
    actual.update(range(1, 100, 2), range(0, 100, 2))
    actual.check()
    assert list(actual.key_hashes())[:52] == [*range(1, 100, 2), 100, 102]


@pytest.mark.parametrize(("count", "shards"), [(4, 1), (5, 2), (8, 2), (9, 4)])
def test_set_has_as_few_shards_as_its_size_allows(monkeypatch, count, shards):
    monkeypatch.setattr(key_hash_set, "SHARD_KEYS_MAX", 4)
    keys, values = KeyHashSet(), [number * (2**32 // count) for number in range(count)]
    keys.replace(array("I", values))
    assert (len(list(keys.scan())), all(value in keys for value in values)) == (shards, True)
    assert max(map(len, keys.scan())) <= 4


@pytest.mark.parametrize(("count", "is_vectorized"), [(2, False), (100, True)])
def test_only_many_keys_are_searched_with_numpy(monkeypatch, count, is_vectorized):
    searches = watch(monkeypatch, KeyHashSet, "select_missing")
    assert not KeyHashSet().contains_any(range(count))
    assert searches.called == is_vectorized


@pytest.mark.parametrize(("typecode", "low_bits"), [("I", 0), ("Q", 32)])
def test_ranges_have_each_prefix_once_across_shards(monkeypatch, typecode, low_bits):
    monkeypatch.setattr("edgecache.node.directory.key_hash_set.SHARD_KEYS_MAX", 8)
    rng = random.Random(0)
    prefixes = sorted({0, 2**32 - 1, *(rng.getrandbits(32) for _ in range(100))})
    hashes = KeyHashSet(typecode)
    hashes.update([prefix << low_bits | rng.getrandbits(low_bits) for prefix in prefixes * 2], ())
    for start, stop in (0, 2**32), (prefixes[3], prefixes[60]), (prefixes[7] + 1, prefixes[8]):
        expected = [prefix for prefix in prefixes if start <= prefix < stop]
        assert hashes.select_range(start, stop, low_bits).tolist() == expected
