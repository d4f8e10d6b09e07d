"""Tests for the local key list and its deltas and snapshots."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.node.directory import journal as limits
from edgecache.node.directory.journal import DATAGRAM_CHANGES_MAX, DIRTY_MAX, INCOMPLETE, Journal, boot_of
from edgecache.protocol import datagrams, key_hashes, messages

from .helpers import Node, snapshot_of


class JournalHarness:
    """A journal together with the keys that are actually stored."""

    def __init__(self, boot: str = "boot") -> None:
        self.stored: set[bytes] = set()
        self.journal = Journal(boot, self.stored.__contains__)

    def put(self, *numbers: int) -> int:
        for number in numbers:
            self.stored.add(key(number))
            self.journal.mark_dirty(key(number))
        return self.journal.flush()

    def remove(self, *numbers: int) -> int:
        for number in numbers:
            self.stored.discard(key(number))
            self.journal.mark_dirty(key(number))
        return self.journal.flush()


def key(number: int) -> bytes:
    return b"%064d" % number


def listed(*numbers: int) -> bytes:
    return key_hashes.encode_list([key_hashes.hash_key(key(number)) for number in numbers])


def test_known_version_gets_delta() -> None:
    harness = JournalHarness()
    before = harness.put(1, 2)
    after = harness.remove(1)
    harness.put(3)
    assert after == before + 1
    assert harness.journal.changes(before) == datagrams.Changes(before, listed(3), listed(1))
    assert harness.journal.changes(harness.journal.flush()) is None
    harness.journal.check()


def test_added_then_removed_key_is_sent_as_removed() -> None:
    harness = JournalHarness()
    before = harness.put(1)
    harness.put(2)
    harness.remove(2)
    assert harness.journal.changes(before) == datagrams.Changes(before, b"", listed(2))


def test_unchanged_dirty_key_is_not_logged() -> None:
    harness = JournalHarness()
    before = harness.put(1)
    assert harness.put(1) == harness.remove(7) == before
    harness.stored.discard(key(1))  # The journal is not notified.
    harness.journal.record_miss(key(7))
    assert harness.journal.flush() == before
    harness.journal.record_miss(key(1))  # A miss reveals the removal.
    harness.put(1)
    harness.remove(1)
    assert harness.journal.flush() == before + 3


def test_small_snapshot_is_sent_in_datagram() -> None:
    harness = JournalHarness()
    harness.put(*range(DATAGRAM_CHANGES_MAX))
    update = harness.journal.changes(0)
    assert update is not None
    assert (update.since, len(update.added), update.removed) == (0, messages.CHANGES_BYTES_MAX, b"")
    other_boot = JournalHarness("another").put(*range(5))
    assert harness.journal.changes(other_boot) == update
    harness.put(DATAGRAM_CHANGES_MAX)
    assert harness.journal.changes(0) is None


def test_tcp_response_is_smaller_of_delta_and_snapshot() -> None:
    harness = JournalHarness()
    before = harness.put(*range(1000))
    after = harness.put(*range(1000, 1200))
    keys, blob = harness.journal.build_response(before)
    assert (keys, len(blob)) == (messages.Keys(before, after, 200, 0), 800)
    harness.put(*range(1200, 3500))
    keys, blob = harness.journal.build_response(before)
    assert (keys.since, keys.added, keys.removed) == (0, 3500, 0)
    assert list(key_hashes.unpack(3500, blob)) == sorted(key_hashes.hash_key(key(n)) for n in range(3500))
    assert harness.journal.build_response(0) == (keys, blob) == harness.journal.build_response(2**62)


def test_snapshot_is_reused_until_one_sixteenth_changes() -> None:
    harness = JournalHarness()
    version = harness.put(*range(3200))
    assert harness.journal.build_response(0)[0].until == version
    harness.put(*range(3200, 3300))
    assert harness.journal.build_response(0)[0].until == version  # The remainder is sent as a delta.
    assert harness.journal.build_response(version)[0].added == 100
    assert harness.put(*range(3300, 3500)) == harness.journal.build_response(0)[0].until


def test_peer_behind_log_gets_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOG_MAX", 64)
    harness = JournalHarness()
    before = harness.put(*range(100))
    harness.remove(*range(40))
    assert harness.journal.build_response(before)[0].removed == 40
    harness.put(*range(100, 150))
    assert harness.journal.build_response(before)[0].since == 0
    harness.journal.check()


def test_the_log_of_changes_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "LOG_MAX", 4096)
    harness = JournalHarness()
    for round_ in range(2 * limits.LOG_MAX // 1000):
        (harness.put if round_ % 2 == 0 else harness.remove)(*range(1000))
    harness.journal.check()
    for number in range(DIRTY_MAX + 1):
        harness.journal.mark_dirty(key(number))
    assert len(harness.journal._dirty) < DIRTY_MAX


def test_key_list_is_capped_at_protocol_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(messages, "HOLDINGS_MAX", 10)
    harness = JournalHarness()
    harness.put(*range(20))
    assert len(harness.journal) == 10


def test_version_from_other_boot_gets_snapshot() -> None:
    first, second = JournalHarness("one"), JournalHarness("other")
    first.put(*range(300))
    version = second.put(*range(200))
    assert boot_of(version) != boot_of(first.journal.flush())
    assert first.journal.build_response(version)[0].since == 0
    assert version < 2**63


def test_truncated_list_does_not_scan_the_remaining_keys(monkeypatch):
    journal = Journal("boot", bool)
    shards = iter([np.array([2 * at + 1, 2 * at + 2], np.uint64) << np.uint64(32) for at in range(5)])
    monkeypatch.setattr(type(journal._hashes), "scan", lambda self: shards)
    assert list(journal._collect(3)) == [1, 2, 3]
    assert len(list(shards)) >= 2


def test_snapshot_from_before_a_listing_is_not_reused():
    (node := Node("a")).put(*range(100))
    journal = node.directory.journal
    before = snapshot_of(journal)
    node.stored.add(key(100))
    journal.list_keys([key(100)])
    journal.finish_listing()
    assert snapshot_of(journal) - before == {key_hashes.hash_key(key(100))}


def test_truncated_snapshot_is_marked_incomplete():
    (node := Node("a")).put(*range(10))
    truncated = snapshot_of(node.directory.journal, keys_max=4)
    assert (len(truncated), INCOMPLETE in truncated) == (4, True)
