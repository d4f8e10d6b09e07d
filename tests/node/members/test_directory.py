"""Tests for replicating the peers' key lists."""

from __future__ import annotations

from array import array

import pytest
from edgecache.node.members import directory as limits
from edgecache.node.members.directory import TRACKED_MAX, Directory
from edgecache.node.members.journal import DATAGRAM_CHANGES_MAX, Journal, boot_of
from edgecache.protocol import datagrams, fingerprints, messages
from edgecache.protocol.datagrams import Changes, DirectoryUpdate
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.messages import Keys
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

NAMES = ("a", "b", "c")


class Node:
    """A directory together with the keys that its node actually stores."""

    def __init__(self, name: str, boot: int = 0) -> None:
        self.name = name
        self.held: set[bytes] = set()
        self.directory = Directory(name, Journal(f"{name} {boot}", self.held.__contains__))

    def put(self, *numbers: int) -> None:
        for number in numbers:
            self.held.add(key(number))
            self.directory.journal.mark_dirty(key(number))

    def remove(self, *numbers: int) -> None:
        for number in numbers:
            self.held.discard(key(number))
            self.directory.journal.mark_dirty(key(number))

    def probes(self, other: Node, *, is_answer_lost: bool = False, members: int = len(NAMES)) -> None:
        """Simulate a probe of `other`, its ack and any resulting fetch."""
        other.directory.apply_update(self.name, self.directory.build_update(other.name, members), members)
        answer = other.directory.build_update(self.name, members)
        if not is_answer_lost and self.directory.apply_update(other.name, answer, members):
            self.directory.apply_response(
                other.name, *other.directory.journal.build_response(self.directory.version_of(other.name))
            )

    def finds(self, number: int) -> list[str]:
        return self.directory.holders(key(number))


def key(number: int) -> bytes:
    return b"%064d" % number


def test_one_probe_exchanges_the_key_lists_of_both_nodes() -> None:
    one, other = Node("a"), Node("b")
    one.put(1)
    other.put(2)
    one.probes(other)  # The peer now knows that it is tracked.
    one.probes(other)
    assert (one.finds(2), other.finds(1)) == (["b"], ["a"])
    one.put(3)
    other.remove(2)
    one.probes(other)
    assert (one.finds(2), other.finds(3)) == ([], ["a"])


def test_update_in_lost_datagram_is_resent() -> None:
    one, other = Node("a"), Node("b")
    one.probes(other)
    one.put(1)
    one.directory.build_update("b", 2)  # This datagram is lost.
    one.probes(other)
    other.probes(one)
    assert other.finds(1) == ["a"]


def test_update_too_large_for_datagram_is_fetched() -> None:
    one, other = Node("a"), Node("b")
    other.put(*range(DATAGRAM_CHANGES_MAX + 1))
    other.directory.apply_update("a", one.directory.build_update("b", 2), 2)
    assert one.directory.apply_update("b", other.directory.build_update("a", 2), 2)
    keys, blob = other.directory.journal.build_response(one.directory.version_of("b"))
    assert keys.since == 0
    one.directory.apply_response("b", keys, blob)
    assert one.finds(DATAGRAM_CHANGES_MAX) == ["b"]
    other.put(*range(1000, 1000 + DATAGRAM_CHANGES_MAX + 1))
    one.probes(other)
    assert one.finds(1000) == ["b"]


def test_restarted_node_sends_snapshot() -> None:
    one, other = Node("a"), Node("b")
    other.put(*range(5))
    one.probes(other)
    one.probes(other)
    reborn = Node("b", boot=1)
    reborn.put(*range(3, 10))
    one.probes(reborn)
    assert [number for number in range(12) if one.finds(number)] == list(range(3, 10))


def test_miss_removes_key_from_directory() -> None:
    one, other = Node("a"), Node("b")
    other.put(1)
    one.probes(other)
    assert one.finds(1) == ["b"]
    one.directory.record_miss("b", key(1))
    one.directory.record_miss("b", key(1))
    assert one.finds(1) == []
    other.remove(1)
    one.probes(other)
    other.put(1)
    one.probes(other)
    assert one.finds(1) == ["b"]


def test_departed_node_is_not_a_holder() -> None:
    one, other = Node("a"), Node("b")
    other.put(1)
    one.probes(other)
    one.directory.remove_peer("b")
    assert (one.finds(1), one.directory.version_of("b"), one.directory.entries) == ([], 0, 0)
    one.probes(other)
    assert one.finds(1) == ["b"]


def test_large_cluster_tracks_a_sample_of_peers() -> None:
    members = [f"{number:032x}" for number in range(1000)]
    followed = [sum(Directory(me, _journal()).is_tracked(other, 1000) for other in members) for me in members[:50]]
    assert TRACKED_MAX / 2 < min(followed) <= max(followed) < TRACKED_MAX * 2
    followers = [sum(Directory(me, _journal()).is_tracked(other, 1000) for me in members) for other in members[:20]]
    assert min(followers) > TRACKED_MAX / 2
    one, other = Node(members[0]), Node(members[1])
    assert one.directory.is_tracked(other.name, TRACKED_MAX + 1)
    other.put(1)
    one.probes(other)
    assert one.finds(1)
    is_followed = one.directory.is_tracked(other.name, 100_000)
    one.probes(other, members=100_000)
    assert (one.finds(1), one.directory.entries) == (([other.name], 1) if is_followed else ([], 0))


def test_the_directory_never_exceeds_its_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ENTRIES_MAX", 100)
    one, other, third = Node("a"), Node("b"), Node("c")
    other.put(*range(90))
    third.put(*range(20))
    one.probes(other)
    one.probes(third)
    assert (one.directory.entries, one.directory.version_of("c")) == (90, 0)
    assert one.directory.build_update("c", 3).has is None  # The list is not sent repeatedly.
    one.directory.remove_peer("b")
    one.probes(third)
    one.probes(third)
    assert one.directory.entries == 20


def _journal() -> Journal:
    return Journal("boot", lambda key: False)


# Malformed updates

VERSION = 5 << 40


@pytest.mark.parametrize(
    "news",
    [
        DirectoryUpdate(VERSION + 9, 0, Changes(VERSION + 1, bytes(3), b"")),
        DirectoryUpdate(VERSION + 9, 0, Changes(VERSION + 1, b"", bytes(5))),
        DirectoryUpdate(2 * VERSION, 0, Changes(VERSION + 1, bytes(4), b"")),
    ],
)
def test_malformed_datagram_update_is_rejected(news: DirectoryUpdate) -> None:
    with pytest.raises(RemoteProtocolError):
        Directory("a", _journal()).apply_update("b", news, 2)


@pytest.mark.parametrize(
    ("keys", "blob"),
    [
        (Keys(0, VERSION, 10, 0), b""),
        (Keys(0, VERSION, 2**18, 0), bytes(1000)),
        (Keys(0, VERSION, 1, 0), bytes(6)),
        (Keys(VERSION + 1, VERSION + 2, 1, 1), bytes(4)),
        (Keys(VERSION + 1, VERSION + 2, 0, 1), bytes(5)),
        (Keys(VERSION + 1, 2 * VERSION, 1, 0), bytes(4)),
    ],
)
def test_malformed_tcp_update_is_rejected_without_effect(keys: Keys, blob: bytes) -> None:
    directory = Directory("a", _journal())
    directory.apply_update("b", DirectoryUpdate(VERSION + 1, 0, Changes(0, fingerprints.encode_list([7]), b"")), 2)
    with pytest.raises(RemoteProtocolError):
        directory.apply_response("b", keys, blob)
    assert (directory.entries, directory.version_of("b")) == (1, VERSION + 1)
    directory.check()


def test_changes_from_an_unknown_version_are_ignored() -> None:
    directory = Directory("a", _journal())
    directory.apply_update("b", DirectoryUpdate(VERSION + 5, 0, Changes(0, fingerprints.encode_list([7]), b"")), 2)
    more = fingerprints.encode_list([8])
    assert directory.apply_update("b", DirectoryUpdate(VERSION + 9, 0, Changes(VERSION + 7, more, b"")), 2)  # a gap
    assert directory.apply_update("b", DirectoryUpdate(VERSION + 4, 0, Changes(VERSION + 2, more, b"")), 2)  # late
    directory.apply_response("c", Keys(0, VERSION, 0, 0), b"")  # The peer has since left.
    assert directory.entries == 1
    assert not directory.apply_update(
        "b", DirectoryUpdate(VERSION + 6, 0, Changes(VERSION + 3, more, b"")), 2
    )  # The delta spans the known version.
    assert directory.entries == 2


@given(st.binary(max_size=datagrams.DATAGRAM_BYTES_MAX))
def test_random_update_bytes_are_rejected_or_decoded(data: bytes) -> None:
    directory = Directory("a", _journal())
    try:
        _, _, news = datagrams.decode_datagram(data)
        if news is not None:
            directory.apply_update("b", news, 2)
    except RemoteProtocolError:
        pass
    directory.check()


def test_datagram_with_update_fits_size_limit() -> None:
    news = DirectoryUpdate(2**62, 2**62, Changes(2**62, bytes(messages.CHANGES_BYTES_MAX), b""))
    probe = datagrams.Probe(2**32 - 1, "x" * 64, "y" * 64, bytes(16))
    room = datagrams.rumor_budget_bytes(probe, news)
    assert room > 400
    said = datagrams.encode_datagram(probe, [datagrams.encode_rumor(datagrams.Suspected("z", 0, "y"))], news)
    what, rumors, beside = datagrams.decode_datagram(said)
    assert (what, beside) == (probe, news)
    assert [datagrams.decode_rumor(rumor) for rumor in rumors] == [datagrams.Suspected("z", 0, "y")]
    assert datagrams.decode_datagram(datagrams.encode_datagram(probe, [])) == (probe, [], None)
    too_long = DirectoryUpdate(2**62, 0, Changes(2**62, bytes(messages.CHANGES_BYTES_MAX + 4), b""))
    with pytest.raises(RemoteProtocolError):
        datagrams.decode_datagram(datagrams.encode_datagram(probe, [], too_long))


# Convergence


class AnyOrder(RuleBasedStateMachine):
    """Three nodes that store, evict, restart, probe and lose acks in any order."""

    def __init__(self) -> None:
        super().__init__()
        self.nodes = {name: Node(name) for name in NAMES}
        self.boots = 0

    @rule(name=st.sampled_from(NAMES), first=st.integers(0, 400), count=st.integers(1, 300), is_put=st.booleans())
    def change(self, name: str, first: int, count: int, is_put: bool) -> None:
        node = self.nodes[name]
        (node.put if is_put else node.remove)(*range(first, first + count))

    @rule(name=st.sampled_from(NAMES))
    def restart(self, name: str) -> None:
        self.boots += 1
        self.nodes[name] = Node(name, self.boots)

    @rule(pair=st.permutations(NAMES), is_answer_lost=st.booleans())
    def probe(self, pair: list[str], is_answer_lost: bool) -> None:
        self.nodes[pair[0]].probes(self.nodes[pair[1]], is_answer_lost=is_answer_lost)

    @rule(pair=st.permutations(NAMES), number=st.integers(0, 700))
    def ask(self, pair: list[str], number: int) -> None:
        one, other = self.nodes[pair[0]], self.nodes[pair[1]]
        if other.name in one.finds(number) and key(number) not in other.held:
            one.directory.record_miss(other.name, key(number))

    @invariant()
    def bookkeeping_agrees(self) -> None:
        for node in self.nodes.values():
            node.directory.check()

    def teardown(self) -> None:
        for one in self.nodes.values():
            for other in self.nodes.values():
                if one is not other:
                    one.probes(other)
        for one in self.nodes.values():
            others = [other for other in self.nodes.values() if other is not one]
            for number in range(0, 700, 7):
                assert one.finds(number) == [] or set(one.finds(number)) <= set(NAMES)
                assert sorted(one.finds(number)) == sorted(o.name for o in others if key(number) in o.held)


AnyOrder.TestCase.settings = settings(max_examples=30, stateful_step_count=20, deadline=None)
TestAnyOrder = AnyOrder.TestCase


def test_versions_of_two_boots_differ() -> None:
    assert boot_of(VERSION + 3) == boot_of(VERSION) != boot_of(2 * VERSION)
    assert array("I").itemsize == fingerprints.FINGERPRINT_BYTES
