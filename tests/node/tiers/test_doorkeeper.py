"""Tests for the doorkeeper admission filter."""

from __future__ import annotations

import pytest
from edgecache.node.tiers import doorkeeper as limits
from edgecache.node.tiers.doorkeeper import Doorkeeper


def test_repeated_keys_are_detected_with_few_false_positives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TRACKED_KEYS", 4096)
    doorkeeper = Doorkeeper()
    keys = [b"key %d" % number for number in range(2000)]
    assert sum(map(doorkeeper.test_and_add, keys)) == 0
    assert sum(map(doorkeeper.test_and_add, keys)) > 1700  # Some four-way sets overflowed.


def test_a_key_seen_long_ago_counts_as_new(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TRACKED_KEYS", 64)
    doorkeeper = Doorkeeper()
    doorkeeper.test_and_add(b"first")
    for number in range(1000):
        doorkeeper.test_and_add(b"key %d" % number)
    assert not doorkeeper.test_and_add(b"first")
