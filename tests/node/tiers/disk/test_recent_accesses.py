"""Tests for the persistent access history."""

from __future__ import annotations

import random

import numpy as np
import pytest
from edgecache.node.tiers.disk.recent_accesses import ACCESS_BYTES_MAX, ACCESSES_MAX, RecentAccesses, unpack_history


def test_access_order_is_preserved() -> None:
    accesses = [5, 3, 2**60, 1, 5]
    assert unpack_history(RecentAccesses(accesses).pack()) == accesses
    assert unpack_history(RecentAccesses().pack()) == []


def test_only_latest_accesses_are_kept() -> None:
    assert list(RecentAccesses(range(10), accesses_max=3)) == [7, 8, 9]
    assert RecentAccesses(accesses_max=2 * ACCESSES_MAX).accesses_max == ACCESSES_MAX


def test_full_history_drops_oldest_eighth() -> None:
    history = RecentAccesses(range(16), accesses_max=16)
    history.record(16, now=1.0)
    assert list(history) == list(range(2, 17))


def test_rapid_accesses_are_coalesced() -> None:
    history = RecentAccesses()
    for now in range(2500):
        history.record(1, now / 1000)
    history.record(2, 2.4)
    assert list(history) == [1, 1, 1, 2]


def test_serialized_history_is_compact() -> None:
    rng = random.Random(1)
    accesses = [rng.randrange(7000) for _ in range(50_000)]
    assert len(RecentAccesses(accesses).pack()) < 3.5 * len(accesses)
    worst = [rng.getrandbits(62) for _ in range(10_000)]
    assert len(RecentAccesses(worst).pack()) <= ACCESS_BYTES_MAX * len(worst)


def test_frequent_and_recent_entries_score_highest() -> None:
    entries = np.array([5, 1, 2, 3, 4, 0])
    scores = RecentAccesses([1, 2, 2, 1, 3, 4, 2]).score(entries)
    assert entries[np.argsort(-scores)][:4].tolist() == [2, 4, 3, 1]
    assert scores[[0, 5]].tolist() == [0.0, 0.0]  # These entries were never accessed.
    assert scores[2] == pytest.approx(1 + 2 ** (-4 / 1.75) + 2 ** (-5 / 1.75))
    assert RecentAccesses().score(entries).tolist() == 6 * [0.0]


@pytest.mark.parametrize("offset", [0, 8, 15, 16, 20, -1])
def test_corrupt_history_is_rejected(offset: int) -> None:
    packed = bytearray(RecentAccesses(range(100)).pack())
    packed[offset] ^= 4
    with pytest.raises(ValueError, match="access history"):
        unpack_history(bytes(packed))


def test_truncated_history_is_rejected() -> None:
    packed = RecentAccesses(range(100)).pack()
    for length in range(0, len(packed), 5):
        with pytest.raises(ValueError, match="access history"):
            unpack_history(packed[:length])
