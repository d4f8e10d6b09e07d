"""Tests for rebalance scheduling and the previous holders of a key."""

from __future__ import annotations

from edgecache.node.members.membership import Membership
from edgecache.node.members.ring_history import FORMER_S, SETTLED_S, Change, RingHistory
from edgecache.node.members.rumors import Rumors
from edgecache.protocol.datagrams import Alive

GIB = 1 << 30
KEYS = [bytes([number]) * 64 for number in range(100)]


class Watch:
    """A ring history with a clock and membership controlled by the test."""

    def __init__(self, copies: int = 1) -> None:
        self.now = 100.0
        self.membership = Membership("me", "boot", Rumors())
        self.rings = RingHistory(self.membership, GIB, copies, lambda: self.now)
        self._said = 0

    def comes(self, node: str, boot: str = "1") -> None:
        self._said += 1  # The higher incarnation wins.
        said = Alive(node, self._said, boot, node, "10.0.0.9", 7441, "10.0.0.9", 7440, GIB)
        assert self.membership.heard_alive(self.now, said)
        self.rings.look()

    def goes(self, node: str, boot: str = "1") -> None:
        assert self.membership.left(self.now, node, boot)
        self.rings.look()

    def settles(self) -> Change | None:
        self.now += SETTLED_S
        self.rings.look()
        return self.rings.due()

    def finishes(self) -> None:
        change = self.settles()
        assert change is not None
        self.rings.finish(change)


def with_three() -> Watch:
    harness = Watch()
    harness.comes("a")
    harness.comes("b")
    harness.finishes()
    return harness


def test_ring_is_rebuilt_only_when_membership_changes() -> None:
    harness = Watch()
    alone = harness.rings.ring()
    assert alone.nodes == ("me",)
    harness.comes("a")
    both = harness.rings.ring()
    assert both.nodes == ("a", "me")
    assert harness.rings.ring() is both
    harness.comes("a", boot="2")  # The same device, so key placement is unchanged.
    assert harness.rings.ring() is both


def test_rebalance_is_due_once_membership_is_stable() -> None:
    harness = Watch()
    harness.comes("a")
    harness.now += SETTLED_S - 1
    harness.comes("b")
    harness.now += SETTLED_S - 1
    assert harness.rings.due() is None
    harness.now += 1
    change = harness.rings.due()
    assert change is not None
    assert (change.before.nodes, change.after.nodes) == ((), ("a", "b", "me"))


def test_a_short_absence_moves_no_keys() -> None:
    harness = with_three()
    harness.goes("a")
    harness.now += SETTLED_S / 2
    harness.comes("a")
    assert not harness.rings.is_settled
    assert harness.settles() is None
    assert harness.rings.is_settled


def test_a_restarted_member_counts_as_new() -> None:
    harness = with_three()
    harness.goes("a")
    harness.comes("a", boot="2")
    change = harness.settles()
    assert change is not None
    assert (change.before.nodes, change.after.nodes) == (("b", "me"), ("a", "b", "me"))


def test_previous_holders_expire_some_time_after_rebalance() -> None:
    harness = with_three()
    before = harness.rings.ring()
    harness.comes("c")
    for key in KEYS:
        assert harness.rings.unsettled_holders(key) == harness.rings.placed_holders(key) == before.holders(key)
        assert harness.rings.former_holders(key) == [*before.holders(key)]
    harness.finishes()
    assert all(harness.rings.unsettled_holders(key) == () for key in KEYS)
    assert all(harness.rings.former_holders(key) == [*before.holders(key)] for key in KEYS)
    assert all(harness.rings.placed_holders(key) == harness.rings.ring().holders(key) for key in KEYS)
    harness.now += FORMER_S
    assert all(harness.rings.former_holders(key) == [] for key in KEYS)


def test_newer_change_supersedes_pending_one() -> None:
    harness = with_three()
    harness.comes("c")
    change = harness.settles()
    assert change is not None
    assert harness.rings.is_current(change)
    harness.goes("b")
    assert not harness.rings.is_current(change)


def test_unfinished_rebalance_is_retried() -> None:
    harness = with_three()
    harness.comes("c")
    assert harness.settles() is not None
    harness.rings.retry()
    assert harness.rings.due() is None
    assert harness.settles() is not None
