"""What discovery does, and avoids doing, with information that it already has."""

import pytest
from edgecache.node.discovery.membership import Membership
from edgecache.protocol.datagrams import Alive, Suspected
from edgecache.protocol.errors import RemoteProtocolError
from msgspec.structs import replace

from tests.spies import watch

from .test_gossip import GossipHarness
from .test_membership import HTTP, PEER, alive, get_member, hello, membership_with
from .test_prober import ProberHarness


def test_push_pull_applies_only_the_members_that_have_changed(monkeypatch):
    ours, theirs = membership_with("b", "c"), membership_with("b", "c")
    theirs.handle_alive(1.0, alive("c", 1))
    applied = watch(monkeypatch, Membership, "handle_alive")
    ours.merge(2.0, [member for member in theirs.snapshot() if member.id != "a"])
    assert [call.args[2].id for call in applied.call_args_list] == ["c"]


def test_push_pull_confirms_a_suspicion_that_both_sides_hold():
    ours, theirs = membership_with("b", "c", "d", "e"), membership_with("b")
    for membership in ours, theirs:
        membership.handle_suspect(1.0, Suspected("b", 0, "c"))
    ours.merge(2.0, theirs.snapshot())
    assert list(ours._suspicions["b"].accusers) == ["c", "a"]


def test_handshake_with_a_restarted_member_takes_effect_whatever_its_incarnation_was():
    membership = membership_with()
    membership.handle_alive(0.0, alive("b", 7))
    membership.handle_handshake(1.0, hello("b", "2"), PEER, HTTP)
    assert (get_member(membership).boot, get_member(membership).incarnation) == ("2", 7)


def test_handshake_at_another_address_reports_the_member_as_changed():
    membership = membership_with("b")
    assert membership.handle_handshake(1.0, hello(), PEER, HTTP) == []
    assert membership.handle_handshake(1.0, hello(), ("10.0.0.9", 7441), HTTP) == [get_member(membership)]


def test_prober_looks_for_new_members_only_after_a_change():
    class CountedList(list):
        passes = 0

        def __iter__(self):
            self.passes += 1
            return super().__iter__()

    harness = ProberHarness(*"bcdefghijklmnopqrstuvwxy")  # One round of probes outlasts the test.
    harness.run(3)
    harness.membership.in_ring_ids = members = CountedList(harness.membership.in_ring_ids)
    harness.run(3)
    assert members.passes == 0
    harness.membership.handle_alive(harness.now, Alive("z", 0, "1", "z", "z", 7441, "", 0, 1))
    harness.run(3)
    assert members.passes > 0


def test_malformed_pending_version_in_a_state_is_a_protocol_error():
    sender, receiver = GossipHarness("a"), GossipHarness("b")
    sender.versions.table.make_current("mine", "2")
    state = sender.gossip.local_state()
    malformed = replace(state, current=[], coming=[replace(state.current[0], version="")])
    with pytest.raises(RemoteProtocolError, match="state: "):
        receiver.gossip.merge_state(1.0, malformed)
    assert receiver.versions.table.pending() == {}
