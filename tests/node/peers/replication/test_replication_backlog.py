"""The replication backlog bounds its size and retries."""

from __future__ import annotations

from edgecache.node.peers.replication.replicator import HINTS_MAX, TRIES_MAX, ReplicationBacklog


def test_hint_is_retried_until_discarded() -> None:
    backlog = ReplicationBacklog()
    for node in ("a", "b", "a"):
        backlog.add(node, b"key")
    assert backlog.next_attempts() == [("a", b"key"), ("b", b"key")]
    backlog.discard("a", b"key")
    assert backlog.next_attempts() == [("b", b"key")]


def test_hint_retries_are_limited() -> None:
    backlog = ReplicationBacklog()
    backlog.add("a", b"key")
    assert [len(backlog.next_attempts()) for _ in range(TRIES_MAX + 1)] == [1] * TRIES_MAX + [0]


def test_backlog_size_is_bounded() -> None:
    backlog = ReplicationBacklog()
    for number in range(HINTS_MAX + 10):
        backlog.add("a", b"%d" % number)
    assert len(backlog) == HINTS_MAX
    assert backlog.next_attempts()[-1] == ("a", b"%d" % (HINTS_MAX + 9))
