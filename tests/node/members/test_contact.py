"""Tests for distinguishing local isolation from peer failures."""

from __future__ import annotations

import pytest
from edgecache.node.members.contact import AWAY_S, BACK_S, SILENCE_S, Contact
from edgecache.node.members.membership import SUSPICION_MAX_S, Membership
from edgecache.node.members.rumors import Rumors
from edgecache.protocol.datagrams import Alive, Suspected


def members(*names: str) -> Membership:
    membership = Membership("me", "boot", Rumors())
    for name in names:
        membership.heard_alive(0.0, Alive(name, 0, "boot", name, f"{name}.lan", 7441, "", 0, 1))
    return membership


def die(membership: Membership, name: str, now: float) -> None:
    membership.heard_suspected(now, Suspected(name, 0, "me"))
    membership.tick(now + SUSPICION_MAX_S)


def test_not_isolated_while_any_member_responds() -> None:
    contact = Contact(members("a", "b"))
    contact.heard(100.0)
    assert not contact.is_cut_off(100.0 + SILENCE_S)
    assert contact.is_cut_off(100.1 + SILENCE_S)


def test_isolated_when_several_members_fail_together() -> None:
    membership = members("a", "b", "c")
    contact = Contact(membership)
    contact.heard(100.0)
    for at, name in enumerate("abc"):
        die(membership, name, 110.0 + 20 * at)
        assert contact.is_cut_off(130.0 + 20 * at)
    membership.heard_alive(200.0, Alive("a", 1, "boot", "a", "a.lan", 7441, "", 0, 1))
    contact.heard(200.0)
    assert not contact.is_cut_off(201.0)


def test_long_unreachable_members_are_assumed_switched_off() -> None:
    membership = members("a", "b")
    contact = Contact(membership)
    contact.heard(100.0)
    for name in "ab":
        die(membership, name, 110.0)
    assert contact.is_cut_off(110.0 + AWAY_S)
    assert not contact.is_cut_off(110.0 + SUSPICION_MAX_S + AWAY_S)


@pytest.mark.parametrize("refuses", [True, False])
def test_not_isolated_when_members_leave_one_by_one(refuses: bool) -> None:
    membership = members("a", "b")
    contact = Contact(membership)
    contact.heard(100.0)
    if refuses:
        contact.refused("a")
    die(membership, "a", 101.0)
    if not refuses:
        contact.heard(200.0)
    die(membership, "b", 201.0)
    assert not contact.is_cut_off(300.0)


def test_not_isolated_by_one_unresponsive_member() -> None:
    contact = Contact(members("a"))
    contact.heard(100.0)
    assert not contact.is_cut_off(200.0)


def test_stays_offline_during_rejoin_grace_period() -> None:
    membership = members()
    contact = Contact(membership)
    assert not contact.is_offline(0.0)
    contact.looked(100.0, has_network=False)
    contact.looked(101.0, has_network=True)
    assert contact.is_offline(100.0 + BACK_S - 1)
    assert not contact.is_offline(100.0 + BACK_S)
    membership.heard_alive(102.0, Alive("a", 0, "boot", "a", "a.lan", 7441, "", 0, 1))
    assert not contact.is_offline(102.0)
