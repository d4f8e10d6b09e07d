"""Tests for merging cluster state by rumors and push/pull."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest
from edgecache.common.discovery.candidates import PeerCandidate
from edgecache.node.discovery.gossip import MERGE_BACKLOG_MAX, PUSH_PULL_DELAY_S, Gossip
from edgecache.node.discovery.membership import CHANGES_PER_TURN_MAX, REAP_AFTER_S, Membership, MemberState
from edgecache.node.discovery.rumor_queue import RumorQueue
from edgecache.node.ordering.write_order import WriteOrder
from edgecache.node.validity.versions.versions import Versions
from edgecache.protocol import datagrams, messages
from edgecache.protocol.datagrams import Alive, Gone, GossipMessage, Suspected, VersionRumor
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.frames import HEAD_BYTES_MAX
from edgecache.protocol.keys import EncoderIdentity

ENCODER = EncoderIdentity.declared("mine", "1")


class GossipHarness:
    """One node's gossip."""

    def __init__(self, node: str, *peers: str) -> None:
        self.rumors = RumorQueue()
        self.membership, self.versions = Membership(node, f"boot-of-{node}", self.rumors), Versions()
        self.membership.announce(hello(node))
        for peer in peers:
            self.membership.handle_handshake(0.0, hello(peer), (f"at-{peer}", 7441), (f"at-{peer}", 7440))
        self.order = WriteOrder(random.Random(node), is_in_minority=lambda: False)
        self.gossip = Gossip(self.membership, self.versions, self.order, self.rumors, absences=list)

    def encoded(self, to: str | None = None) -> Sequence[bytes | memoryview]:
        datagram = datagrams.encode_datagram(GossipMessage(), self.gossip.take_piggyback(GossipMessage(), to))
        return [memoryview(rumor) for rumor in datagrams.decode_datagram(datagram)[1]]

    def take_rumors(self, to: str | None = None) -> list[datagrams.Rumor]:
        return [datagrams.decode_rumor(rumor) for rumor in self.encoded(to)]


def hello(node: str) -> messages.Hello:
    return messages.Hello(
        1, "default", node, f"boot-of-{node}", node.upper(), f"at-{node}", 7441, f"at-{node}", 7440, 1024
    )


def test_nodes_converge_after_push_pull() -> None:
    sender, receiver = GossipHarness("a", "b", "c"), GossipHarness("b")
    sender.versions.registry.register(ENCODER)
    sender.versions.table.make_current("mine", "2")
    assert sender.gossip.digest() != receiver.gossip.digest()
    result = receiver.gossip.merge_state(1.0, sender.gossip.local_state())
    assert [member.id for member in result.changed] == ["a", "c"]
    assert result.outdated == ["mine"]
    assert receiver.versions.registry.known() == [ENCODER]
    assert not receiver.versions.table.is_current(ENCODER)
    assert sender.gossip.digest() == receiver.gossip.digest()


def test_nodes_converge_after_rumors() -> None:
    sender, receiver = GossipHarness("a", "c"), GossipHarness("b", "a")
    sender.versions.registry.register(ENCODER)
    sender.versions.table.make_current("mine", "2")
    sender.gossip.announce_current("mine")
    sender.gossip.digest()
    result = receiver.gossip.merge_rumors(1.0, sender.take_rumors())
    assert [member.id for member in result.changed] == ["c"]
    assert result.outdated == ["mine"]
    assert receiver.versions.registry.known() == [ENCODER]
    assert VersionRumor("mine", "2", 1) in receiver.take_rumors()  # The rumors are forwarded.


def test_duplicate_rumor_is_skipped_unless_member_was_reaped() -> None:
    sender, receiver = GossipHarness("a", "c"), GossipHarness("b")
    alive = sender.encoded()
    departure = [datagrams.encode_rumor(Gone("c", 0, False))]
    result = receiver.gossip.merge_encoded_rumors(1.0, departure)
    assert result is not None
    assert result.changed == []  # The receiver does not know that member.
    result = receiver.gossip.merge_encoded_rumors(1.0, alive)
    assert result is not None
    assert sorted(member.id for member in result.changed) == ["a", "c"]
    assert receiver.gossip.merge_encoded_rumors(2.0, alive) is None
    result = receiver.gossip.merge_encoded_rumors(2.0, [*alive, *departure])
    assert result is not None
    assert [(member.id, member.state) for member in result.changed] == [("c", MemberState.DEAD)]
    receiver.membership.tick(2.0 + REAP_AFTER_S)
    assert receiver.membership.get("c") is None
    result = receiver.gossip.merge_encoded_rumors(3.0 + REAP_AFTER_S, alive)
    assert result is not None
    assert [member.id for member in result.changed] == ["c"]


def test_rumors_are_ignored_if_one_does_not_decode() -> None:
    sender, receiver = GossipHarness("a", "c"), GossipHarness("b")
    with pytest.raises(RemoteProtocolError):
        receiver.gossip.merge_encoded_rumors(1.0, [*sender.encoded(), b"\x93nonsense"])
    assert receiver.membership.all() == []


def test_state_response_omits_members_known_to_peer() -> None:
    sender, receiver = GossipHarness("a", "b", "c", "d"), GossipHarness("b", "a", "c")
    sender.membership.handle_suspect(1.0, Suspected("c", 0, "d"))
    sender.versions.table.make_current("mine", "2")
    state = sender.gossip.local_state(remote_state=receiver.gossip.local_state())
    assert {member.id: MemberState(list(MemberState)[member.state]) for member in state.members} == {
        "a": MemberState.ALIVE,  # itself
        "c": MemberState.SUSPECT,
        "d": MemberState.ALIVE,
    }
    result = receiver.gossip.merge_state(2.0, state)
    assert result.is_full_state
    assert [member.id for member in result.changed] == ["c", "d"]
    assert result.outdated == ["mine"]
    assert sender.gossip.digest() == receiver.gossip.digest()


def test_merging_known_state_reports_no_changes() -> None:
    sender, receiver = GossipHarness("a"), GossipHarness("b")
    sender.versions.table.make_current("mine", "2")
    assert receiver.gossip.merge_state(0.0, sender.gossip.local_state()).outdated == ["mine"]
    assert receiver.gossip.merge_state(0.0, sender.gossip.local_state()).outdated == []
    assert receiver.gossip.merge_rumors(0.0, [VersionRumor("mine", "1", 1)]).outdated == []


def test_a_suspected_node_gets_the_suspicion_before_other_rumors() -> None:
    harness = GossipHarness("a", *(f"n{number}" for number in range(100)))
    harness.membership.handle_suspect(0.0, Suspected("n7", 0, "a"))
    for _ in range(100):
        harness.take_rumors()
    assert harness.take_rumors("n7") == [Suspected("n7", 0, "a")]
    assert harness.take_rumors("n8") == []


def test_a_datagram_with_rumors_stays_within_its_size_limit() -> None:
    harness = GossipHarness("a", *(f"{number:064}" for number in range(100)))
    harness.membership.handle_suspect(0.0, Suspected(f"{7:064}", 0, "a"))
    for message in (GossipMessage(), datagrams.Probe(2**32 - 1, "x" * 64, "y" * 64, bytes(64))):
        rumors = harness.gossip.take_piggyback(message, f"{7:064}")
        assert len(rumors) > 3
        assert len(datagrams.encode_datagram(message, rumors)) <= datagrams.DATAGRAM_BYTES_MAX


def test_oversized_member_list_rotates_across_messages() -> None:
    harness = GossipHarness("a", *(f"{number:064}" for number in range(600)))
    states = [harness.gossip.local_state() for _ in range(4)]
    assert all(len(messages.encode(state)) <= HEAD_BYTES_MAX for state in states)
    assert max(len(state.members) for state in states) < 601
    assert len({member.id for state in states for member in state.members}) == 601


def test_id_conflict_yields_candidate_to_dial() -> None:
    result = GossipHarness("a").gossip.merge_rumors(0.0, [Alive("a", 3, "another", "twin", "10.0.0.9", 7441, "", 0, 1)])
    assert result.id_conflicts == [PeerCandidate("a", "another", "twin", ("10.0.0.9", 7441))]


def test_push_pull_runs_once_and_only_if_rumors_do_not_converge() -> None:
    harness = GossipHarness("a", "b")
    assert not harness.gossip.try_start_push_pull(10.0, "b", b"else")
    assert not harness.gossip.try_start_push_pull(10.0 + PUSH_PULL_DELAY_S / 2, "b", b"else")
    assert harness.gossip.try_start_push_pull(10.0 + PUSH_PULL_DELAY_S, "b", b"else")
    harness.gossip.record_push_pull("b", b"else")
    assert not harness.gossip.try_start_push_pull(20.0, "b", b"else")
    assert harness.gossip.try_start_push_pull(20.0, "b", b"and now else")
    harness.membership.handle_dead(20.0, datagrams.Gone("b", 0, False))
    assert not harness.gossip.try_start_push_pull(20.0, "b", b"else")
    assert harness.gossip.try_start_push_pull(20.0 + PUSH_PULL_DELAY_S, "b", b"else")


@pytest.mark.parametrize(
    "state",
    [
        messages.State([messages.Member("x", "1", "x", "10.0.0.1", 1)] * 1025, [], []),
        messages.State([], [messages.Encoder("x", "1", bytes(32))] * 65, []),
        messages.State([], [messages.Encoder("x", "1", bytes(5))], []),
        messages.State([], [messages.Encoder("a b", "1", bytes(32))], []),
        messages.State([], [], [messages.CurrentVersion("mine", "2", 2**63)]),
        messages.State([], [], [messages.CurrentVersion("mine", "\n", 1)]),
    ],
)
def test_invalid_messages_are_rejected(state: messages.State) -> None:
    with pytest.raises(RemoteProtocolError):
        GossipHarness("a").gossip.merge_state(0.0, state)


def test_a_member_with_an_invalid_port_is_not_added() -> None:
    state = messages.State([messages.Member("x", "1", "x", "10.0.0.1", 0)], [], [])
    assert GossipHarness("a").gossip.merge_state(0.0, state).changed == []


def test_members_declared_dead_across_partition_are_kept() -> None:
    local, remote = GossipHarness("a", "b"), GossipHarness("c", "a", "b")
    for node in ("a", "b"):
        remote.membership.handle_dead(1.0, datagrams.Gone(node, 0, False))
    local.gossip.merge_state(2.0, remote.gossip.local_state())
    assert {member.id: member.state for member in local.membership.all()} == {
        "b": MemberState.SUSPECT,
        "c": MemberState.ALIVE,
    }
    remote.gossip.merge_state(3.0, local.gossip.local_state())
    assert remote.membership.is_alive("a")  # The member has since refuted the suspicion.


def test_long_member_list_is_merged_in_slices_and_not_gossiped_back() -> None:
    sender, receiver = GossipHarness("a", *(f"n{number}" for number in range(150))), GossipHarness("b")
    results = [receiver.gossip.merge_state(1.0, sender.gossip.local_state())]
    while receiver.gossip.has_backlog:
        results.append(receiver.gossip.merge_backlog(1.0))
    assert [len(result.changed) for result in results] == [CHANGES_PER_TURN_MAX, CHANGES_PER_TURN_MAX, 23]
    assert [result.is_full_state for result in results] == [False, False, True]
    assert [rumor.id for rumor in receiver.take_rumors()] == ["b"]
    receiver.gossip.merge_state(2.0, GossipHarness("c").gossip.local_state())
    assert "c" in [rumor.id for rumor in receiver.take_rumors()]


def test_merge_backlog_is_bounded() -> None:
    state, receiver = GossipHarness("a", *(f"n{n}" for n in range(499))).gossip.local_state(), GossipHarness("b")
    for _ in range(20):
        receiver.gossip.merge_state(1.0, state)
    for _ in range(MERGE_BACKLOG_MAX // CHANGES_PER_TURN_MAX):
        receiver.gossip.merge_backlog(1.0)
    assert not receiver.gossip.has_backlog
    assert receiver.membership.size == 501
