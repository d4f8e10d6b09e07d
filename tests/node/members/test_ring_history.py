"""node/members/ring.py: the former holders of a key, and until when they count. No network."""

from __future__ import annotations

from edgecache.node.members.membership import Membership
from edgecache.node.members.ring_history import FORMER_S, SETTLED_S, Change, RingHistory
from edgecache.node.members.rumors import Rumors
from edgecache.protocol.datagrams import Alive

GIB = 1 << 30
KEYS = [bytes([number]) * 64 for number in range(100)]


class Watch:
    """A history, whose clock and members a test commands."""

    def __init__(self, copies: int = 1) -> None:
        self.now = 100.0
        self.membership = Membership("me", "boot", Rumors())
        self.rings = RingHistory(self.membership, GIB, copies, lambda: self.now)
        self._said = 0

    def comes(self, node: str, boot: str = "1") -> None:
        self._said += 1  # what is said later counts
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
    watch = Watch()
    watch.comes("a")
    watch.comes("b")
    watch.finishes()
    return watch


def test_the_ring_is_computed_again_only_when_members_change() -> None:
    watch = Watch()
    alone = watch.rings.ring()
    assert alone.nodes == ("me",)
    watch.comes("a")
    both = watch.rings.ring()
    assert both.nodes == ("a", "me")
    assert watch.rings.ring() is both
    watch.comes("a", boot="2")  # the same device: keys lie as they did
    assert watch.rings.ring() is both


def test_a_change_is_due_when_the_members_have_been_the_same_for_long_enough() -> None:
    watch = Watch()
    watch.comes("a")
    watch.now += SETTLED_S - 1
    watch.comes("b")
    watch.now += SETTLED_S - 1
    assert watch.rings.due() is None
    watch.now += 1
    change = watch.rings.due()
    assert change is not None
    assert (change.before.nodes, change.after.nodes) == ((), ("a", "b", "me"))


def test_a_short_absence_moves_no_keys() -> None:
    watch = with_three()
    watch.goes("a")
    watch.now += SETTLED_S / 2
    watch.comes("a")
    assert not watch.rings.is_settled
    assert watch.settles() is None
    assert watch.rings.is_settled


def test_a_restarted_member_counts_as_new() -> None:
    watch = with_three()
    watch.goes("a")
    watch.comes("a", boot="2")
    change = watch.settles()
    assert change is not None
    assert (change.before.nodes, change.after.nodes) == (("b", "me"), ("a", "b", "me"))


def test_former_holders_count_until_keys_have_moved_and_a_while_longer() -> None:
    watch = with_three()
    before = watch.rings.ring()
    watch.comes("c")
    for key in KEYS:
        assert watch.rings.unsettled_holders(key) == watch.rings.placed_holders(key) == before.holders(key)
        assert watch.rings.former_holders(key) == [*before.holders(key)]
    watch.finishes()
    assert all(watch.rings.unsettled_holders(key) == () for key in KEYS)
    assert all(watch.rings.former_holders(key) == [*before.holders(key)] for key in KEYS)
    assert all(watch.rings.placed_holders(key) == watch.rings.ring().holders(key) for key in KEYS)
    watch.now += FORMER_S
    assert all(watch.rings.former_holders(key) == [] for key in KEYS)


def test_a_change_is_not_current_after_another_one() -> None:
    watch = with_three()
    watch.comes("c")
    change = watch.settles()
    assert change is not None
    assert watch.rings.is_current(change)
    watch.goes("b")
    assert not watch.rings.is_current(change)


def test_a_change_that_could_not_be_finished_is_due_once_more() -> None:
    watch = with_three()
    watch.comes("c")
    assert watch.settles() is not None
    watch.rings.retry()
    assert watch.rings.due() is None
    assert watch.settles() is not None
