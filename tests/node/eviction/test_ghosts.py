"""Tests for the set-associative ghost table."""

from __future__ import annotations

from array import array

import numpy as np
from edgecache.node.eviction.frequency_sketch import key_digest
from edgecache.node.eviction.ghosts import GhostTable

CAPACITY = 1000


def filled(count: int) -> tuple[GhostTable, array[int]]:
    left_at = array("I")
    ghosts = GhostTable(left_at)
    ghosts.reserve(CAPACITY)
    for key in range(count):
        left_at[ghosts.put(key_digest(key))] = key
    return ghosts, left_at


def test_the_latest_ghosts_are_found_with_their_columns() -> None:
    ghosts, left_at = filled(5000)
    places = [ghosts.find(key_digest(key)) for key in range(4700, 5000)]
    known = [left_at[place] for place in places if place >= 0]
    assert known == [key for key, place in zip(range(4700, 5000), places, strict=True) if place >= 0]
    assert len(known) > 290
    assert all(ghosts.find(key_digest(key)) < 0 for key in range(1000))


def test_removed_or_unknown_ghost_is_not_found() -> None:
    ghosts, _ = filled(100)
    place = ghosts.find(key_digest(7))
    assert place >= 0
    ghosts.remove(place)
    assert ghosts.find(key_digest(7)) < 0
    assert ghosts.find(key_digest(100_000)) < 0


def test_growing_loses_no_ghosts() -> None:
    ghosts, left_at = filled(5000)
    known = {key for key in range(5000) if ghosts.find(key_digest(key)) >= 0}
    ghosts.reserve(5 * CAPACITY)
    ghosts.check()
    assert len(ghosts) >= 3 * CAPACITY
    assert {key for key in range(5000) if ghosts.find(key_digest(key)) >= 0} == known
    assert all(left_at[ghosts.find(key_digest(key))] == key for key in known)


def test_table_size_matches_reservation() -> None:
    ghosts, _ = filled(1)
    assert abs(len(ghosts) - CAPACITY) <= 4
    ghosts.reserve(1.4 * CAPACITY)
    assert abs(len(ghosts) - CAPACITY) <= 4


def test_batches_find_and_replace_the_same_ghosts_as_single_calls():
    single, batched = GhostTable(), GhostTable()
    for table in single, batched:
        table.reserve(64)
    for first in range(0, 200, 50):
        digests = [*map(key_digest, range(first, first + 50)), first << 32]  # The tag of the last one would be 0.
        assert batched.put_many(np.array(digests, np.uint64)).tolist() == list(map(single.put, digests))
        digests += [*map(key_digest, range(200)), 1 << 32]
        assert batched.find_many(np.array(digests, np.uint64)).tolist() == list(map(single.find, digests))
        assert single.find(first << 32) >= 0


def test_table_doubles_only_once_it_is_a_third_too_small():
    ghosts, _ = filled(0)
    ghosts.reserve(1.5 * CAPACITY)
    assert len(ghosts) == CAPACITY
    ghosts.reserve(1.5 * CAPACITY + 1)
    assert len(ghosts) == 2 * CAPACITY
