"""Tests for merging cluster state by rumors and push/pull."""

from __future__ import annotations

import random
from collections.abc import Sequence

import pytest
from edgecache.common.discovery.candidates import PeerCandidate
from edgecache.node.catalog.versions import Versions
from edgecache.node.members.gossip import PUSH_PULL_DELAY_S, Gossip
from edgecache.node.members.membership import REAP_AFTER_S, Membership, MemberState
from edgecache.node.members.rumor_queue import RumorQueue
from edgecache.node.validity.write_order import WriteOrder
from edgecache.protocol import datagrams, messages
from edgecache.protocol.datagrams import Alive, Gone, GossipMessage, Suspected, VersionRumor
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.frames import HEAD_BYTES_MAX
from edgecache.protocol.keys import EncoderIdentity

MINE = EncoderIdentity.declared("mine", "1")


class GossipHarness:
    """One node's gossip."""

    def __init__(self, node: str, *met: str) -> None:
        self.rumors = RumorQueue()
        self.membership, self.versions = Membership(node, f"boot-of-{node}", self.rumors), Versions()
        self.membership.announce(hello(node))
        for other in met:
            self.membership.handle_handshake(0.0, hello(other), (f"at-{other}", 7441), (f"at-{other}", 7440))
        self.order = WriteOrder(random.Random(node))
        self.gossip = Gossip(self.membership, self.versions, self.order, self.rumors)

    def encoded(self, to: str | None = None) -> Sequence[bytes | memoryview]:
        said = datagrams.encode_datagram(GossipMessage(), self.gossip.take_piggyback(GossipMessage(), to))
        return [memoryview(rumor) for rumor in datagrams.decode_datagram(said)[1]]

    def take_rumors(self, to: str | None = None) -> list[datagrams.Rumor]:
        return [datagrams.decode_rumor(rumor) for rumor in self.encoded(to)]


def hello(node: str) -> messages.Hello:
    return messages.Hello(
        1, "default", node, f"boot-of-{node}", node.upper(), f"at-{node}", 7441, f"at-{node}", 7440, 1024
    )


def test_nodes_converge_after_push_pull() -> None:
    one, other = GossipHarness("a", "b", "c"), GossipHarness("b")
    one.versions.registry.register(MINE)
    one.versions.table.make_current("mine", "2")
    assert one.gossip.digest() != other.gossip.digest()
    heard = other.gossip.merge_state(1.0, one.gossip.local_state())
    assert [member.id for member in heard.changed] == ["a", "c"]
    assert heard.outdated == ["mine"]
    assert other.versions.registry.known() == [MINE]
    assert not other.versions.table.is_current(MINE)
    assert one.gossip.digest() == other.gossip.digest()


def test_nodes_converge_after_rumors() -> None:
    one, other = GossipHarness("a", "c"), GossipHarness("b", "a")
    one.versions.registry.register(MINE)
    one.versions.table.make_current("mine", "2")
    one.gossip.announce_current("mine")
    one.gossip.digest()
    heard = other.gossip.merge_rumors(1.0, one.take_rumors())
    assert [member.id for member in heard.changed] == ["c"]
    assert heard.outdated == ["mine"]
    assert other.versions.registry.known() == [MINE]
    assert VersionRumor("mine", "2", 1) in other.take_rumors()  # The rumors are forwarded.


def test_duplicate_rumor_is_skipped_unless_member_was_reaped() -> None:
    one, other = GossipHarness("a", "c"), GossipHarness("b")
    alive = one.encoded()
    gone = [datagrams.encode_rumor(Gone("c", 0, False))]
    heard = other.gossip.merge_encoded_rumors(1.0, gone)
    assert heard is not None
    assert heard.changed == []  # it does not know that member
    heard = other.gossip.merge_encoded_rumors(1.0, alive)
    assert heard is not None
    assert sorted(member.id for member in heard.changed) == ["a", "c"]
    assert other.gossip.merge_encoded_rumors(2.0, alive) is None
    heard = other.gossip.merge_encoded_rumors(2.0, [*alive, *gone])
    assert heard is not None
    assert [(member.id, member.state) for member in heard.changed] == [("c", MemberState.DEAD)]
    other.membership.tick(2.0 + REAP_AFTER_S)
    assert other.membership.get("c") is None
    heard = other.gossip.merge_encoded_rumors(3.0 + REAP_AFTER_S, alive)
    assert heard is not None
    assert [member.id for member in heard.changed] == ["c"]


def test_rumors_are_ignored_if_one_does_not_decode() -> None:
    one, other = GossipHarness("a", "c"), GossipHarness("b")
    with pytest.raises(RemoteProtocolError):
        other.gossip.merge_encoded_rumors(1.0, [*one.encoded(), b"\x93nonsense"])
    assert other.membership.all() == []


def test_state_response_omits_members_known_to_peer() -> None:
    one, other = GossipHarness("a", "b", "c", "d"), GossipHarness("b", "a", "c")
    one.membership.handle_suspect(1.0, Suspected("c", 0, "d"))
    one.versions.table.make_current("mine", "2")
    said = one.gossip.local_state(remote_state=other.gossip.local_state())
    assert {member.id: MemberState(list(MemberState)[member.state]) for member in said.members} == {
        "a": MemberState.ALIVE,  # itself
        "c": MemberState.SUSPECT,
        "d": MemberState.ALIVE,
    }
    heard = other.gossip.merge_state(2.0, said)
    assert heard.is_full_state
    assert [member.id for member in heard.changed] == ["c", "d"]
    assert heard.outdated == ["mine"]
    assert one.gossip.digest() == other.gossip.digest()


def test_merging_known_state_reports_no_changes() -> None:
    one, other = GossipHarness("a"), GossipHarness("b")
    one.versions.table.make_current("mine", "2")
    assert other.gossip.merge_state(0.0, one.gossip.local_state()).outdated == ["mine"]
    assert other.gossip.merge_state(0.0, one.gossip.local_state()).outdated == []
    assert other.gossip.merge_rumors(0.0, [VersionRumor("mine", "1", 1)]).outdated == []


def test_a_suspected_node_gets_the_suspicion_before_other_rumors() -> None:
    room = GossipHarness("a", *(f"n{number}" for number in range(100)))
    room.membership.handle_suspect(0.0, Suspected("n7", 0, "a"))
    for _ in range(100):
        room.take_rumors()
    assert room.take_rumors("n7") == [Suspected("n7", 0, "a")]
    assert room.take_rumors("n8") == []


def test_a_datagram_with_rumors_stays_within_its_size_limit() -> None:
    room = GossipHarness("a", *(f"{number:064}" for number in range(100)))
    room.membership.handle_suspect(0.0, Suspected(f"{7:064}", 0, "a"))
    for said in (GossipMessage(), datagrams.Probe(2**32 - 1, "x" * 64, "y" * 64, bytes(64))):
        rumors = room.gossip.take_piggyback(said, f"{7:064}")
        assert len(rumors) > 3
        assert len(datagrams.encode_datagram(said, rumors)) <= datagrams.DATAGRAM_BYTES_MAX


def test_oversized_member_list_rotates_across_messages() -> None:
    room = GossipHarness("a", *(f"{number:064}" for number in range(600)))
    said = [room.gossip.local_state() for _ in range(4)]
    assert all(len(messages.encode(state)) <= HEAD_BYTES_MAX for state in said)
    assert max(len(state.members) for state in said) < 601
    assert len({member.id for state in said for member in state.members}) == 601


def test_id_conflict_yields_candidate_to_dial() -> None:
    heard = GossipHarness("a").gossip.merge_rumors(0.0, [Alive("a", 3, "another", "twin", "10.0.0.9", 7441, "", 0, 1)])
    assert heard.id_conflicts == [PeerCandidate("a", "another", "twin", ("10.0.0.9", 7441))]


def test_push_pull_runs_once_and_only_if_rumors_do_not_converge() -> None:
    room = GossipHarness("a", "b")
    assert not room.gossip.try_start_push_pull(10.0, "b", b"else")
    assert not room.gossip.try_start_push_pull(10.0 + PUSH_PULL_DELAY_S / 2, "b", b"else")
    assert room.gossip.try_start_push_pull(10.0 + PUSH_PULL_DELAY_S, "b", b"else")
    room.gossip.record_push_pull("b", b"else")
    assert not room.gossip.try_start_push_pull(20.0, "b", b"else")
    assert room.gossip.try_start_push_pull(20.0, "b", b"and now else")
    room.membership.handle_dead(20.0, datagrams.Gone("b", 0, False))
    assert not room.gossip.try_start_push_pull(20.0, "b", b"else")
    assert room.gossip.try_start_push_pull(20.0 + PUSH_PULL_DELAY_S, "b", b"else")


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
    ours, theirs = GossipHarness("a", "b"), GossipHarness("c", "a", "b")
    for node in ("a", "b"):
        theirs.membership.handle_dead(1.0, datagrams.Gone(node, 0, False))
    ours.gossip.merge_state(2.0, theirs.gossip.local_state())
    assert {member.id: member.state for member in ours.membership.all()} == {
        "b": MemberState.SUSPECT,
        "c": MemberState.ALIVE,
    }
    theirs.gossip.merge_state(3.0, ours.gossip.local_state())
    assert theirs.membership.is_alive("a")  # The member has since refuted the suspicion.
