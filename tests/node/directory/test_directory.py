"""Tests for replicating the peers' key lists."""

from __future__ import annotations

from array import array

import pytest
from edgecache.node.directory import directory
from edgecache.node.directory import directory as limits
from edgecache.node.directory.directory import TRACKED_MAX, Directory
from edgecache.node.directory.journal import DATAGRAM_CHANGES_MAX, Journal, boot_of
from edgecache.protocol import datagrams, key_hashes, messages
from edgecache.protocol.datagrams import Changes, DirectoryUpdate
from edgecache.protocol.errors import RemoteProtocolError
from edgecache.protocol.messages import Keys
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from tests.seeds import examples, soaked
from tests.spies import watch

from .helpers import NAMES, Node, key


def test_one_probe_exchanges_the_key_lists_of_both_nodes() -> None:
    local, remote = Node("a"), Node("b")
    local.put(1)
    remote.put(2)
    local.probe_peer(remote)  # The peer now knows that it is tracked.
    local.probe_peer(remote)
    assert (local.holders_of(2), remote.holders_of(1)) == (["b"], ["a"])
    local.put(3)
    remote.remove(2)
    local.probe_peer(remote)
    assert (local.holders_of(2), remote.holders_of(3)) == ([], ["a"])


def test_update_in_lost_datagram_is_resent() -> None:
    local, remote = Node("a"), Node("b")
    local.probe_peer(remote)
    local.put(1)
    local.directory.build_update("b", 2)  # This datagram is lost.
    local.probe_peer(remote)
    remote.probe_peer(local)
    assert remote.holders_of(1) == ["a"]


def test_update_too_large_for_datagram_is_fetched() -> None:
    local, remote = Node("a"), Node("b")
    remote.put(*range(DATAGRAM_CHANGES_MAX + 1))
    remote.directory.apply_update("a", local.directory.build_update("b", 2), 2)
    assert local.directory.apply_update("b", remote.directory.build_update("a", 2), 2)
    keys, blob = remote.directory.journal.build_response(local.directory.version_of("b"))
    assert keys.since == 0
    local.directory.apply_response("b", keys, blob)
    assert local.holders_of(DATAGRAM_CHANGES_MAX) == ["b"]
    remote.put(*range(1000, 1000 + DATAGRAM_CHANGES_MAX + 1))
    local.probe_peer(remote)
    assert local.holders_of(1000) == ["b"]


def test_restarted_node_sends_snapshot() -> None:
    local, remote = Node("a"), Node("b")
    remote.put(*range(5))
    local.probe_peer(remote)
    local.probe_peer(remote)
    restarted = Node("b", boot=1)
    restarted.put(*range(3, 10))
    local.probe_peer(restarted)
    assert [number for number in range(12) if local.holders_of(number)] == list(range(3, 10))


def test_miss_removes_key_from_directory() -> None:
    local, remote = Node("a"), Node("b")
    remote.put(1)
    local.probe_peer(remote)
    assert local.holders_of(1) == ["b"]
    local.directory.record_miss("b", key(1))
    local.directory.record_miss("b", key(1))
    assert local.holders_of(1) == []
    remote.remove(1)
    local.probe_peer(remote)
    remote.put(1)
    local.probe_peer(remote)
    assert local.holders_of(1) == ["b"]


def test_departed_node_is_not_a_holder() -> None:
    local, remote = Node("a"), Node("b")
    remote.put(1)
    local.probe_peer(remote)
    local.directory.remove_peer("b")
    assert (local.holders_of(1), local.directory.version_of("b"), local.directory.is_held(key(1))) == ([], 0, True)
    local.directory.forget_departed("b")
    assert (local.directory.entries, local.directory.is_held(key(1))) == (0, False)
    local.probe_peer(remote)
    assert local.holders_of(1) == ["b"]


def test_large_cluster_tracks_a_sample_of_peers() -> None:
    members = [f"{number:032x}" for number in range(1000)]
    tracked = [sum(Directory(me, _journal()).is_tracked(other, 1000) for other in members) for me in members[:50]]
    assert TRACKED_MAX / 2 < min(tracked) <= max(tracked) < TRACKED_MAX * 2
    trackers = [sum(Directory(me, _journal()).is_tracked(other, 1000) for me in members) for other in members[:20]]
    assert min(trackers) > TRACKED_MAX / 2
    local, other = Node(members[0]), Node(members[1])
    assert local.directory.is_tracked(other.name, TRACKED_MAX + 1)
    other.put(1)
    local.probe_peer(other)
    assert local.holders_of(1)
    is_followed = local.directory.is_tracked(other.name, 100_000)
    local.probe_peer(other, members=100_000)
    assert (local.holders_of(1), local.directory.entries) == (([other.name], 1) if is_followed else ([], 0))


def test_the_directory_never_exceeds_its_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "ENTRIES_MIN", 100)
    local, remote, third = Node("a"), Node("b"), Node("c")
    remote.put(*range(90))
    third.put(*range(20))
    local.probe_peer(remote)
    local.probe_peer(third)
    assert (local.directory.entries, local.directory.version_of("c")) == (90, 0)
    assert local.directory.build_update("c", 3).known_version is None  # The list is not sent repeatedly.
    local.directory.remove_peer("b")
    local.probe_peer(third)
    local.probe_peer(third)
    assert local.directory.entries == 20


def test_memory_budget_sets_the_limit(monkeypatch):
    monkeypatch.setattr(limits, "ENTRIES_MIN", 0)
    local, remote = Node("a"), Node("b")
    local.directory = Directory("a", _journal(), memory_bytes=1600)
    remote.put(*range(100))
    local.probe_peer(remote)
    assert (local.directory.nbytes, local.directory.partial_peers()) == (400, [])
    remote.put(100)
    local.probe_peer(remote)
    assert (local.directory.nbytes, local.directory.partial_peers()) == (0, ["b"])


@pytest.mark.slow
@pytest.mark.parametrize("count", [70_000, *soaked([270_000])])  # Both overrun the log and span several shards.
def test_long_list_is_whole(count):
    local, remote = Node("a"), Node("b")
    remote.put(*range(count))
    local.probe_peer(remote)
    assert list(local.directory.key_hashes("b")) == sorted(set(map(key_hashes.hash_key, remote.stored)))
    assert not local.directory.partial_peers()


def test_key_stays_listed_when_another_with_its_key_hash_is_evicted_or_missed(monkeypatch):
    monkeypatch.setattr(key_hashes, "hash_key", lambda key: 7)
    local, remote = Node("a"), Node("b")
    remote.put(1, 2)
    local.probe_peer(remote)
    remote.remove(2)
    local.probe_peer(remote)
    assert local.holders_of(1) == ["b"]
    remote.directory.journal.record_miss(key(3))
    local.directory.record_miss("b", key(3))
    local.probe_peer(remote)
    assert local.holders_of(1) == ["b"]
    remote.remove(1)
    local.probe_peer(remote)
    assert local.holders_of(1) == []


@pytest.mark.parametrize("flaw", [None, "single copy", "incomplete", "behind"])
def test_only_a_complete_and_current_list_can_be_covered(flaw):
    local, departed, other = map(Node, NAMES)
    departed.put(*range(11 if flaw == "single copy" else 10))
    local.put(*range(5))
    other.put(*range(5, 10))
    if flaw == "incomplete":
        departed.directory.journal.begin_listing()
    local.probe_peer(departed)
    local.probe_peer(other)
    if flaw == "behind":
        departed.put(*range(1000))
        local.directory.apply_update("b", departed.directory.build_update("a", 3), 3)
    local.directory.remove_peer("b")
    version = local.directory.last_version_of("b")
    assert not local.directory.check_coverage("b", version, [])
    assert local.directory.check_coverage("b", version, ["c"]) == (flaw is None)


def _journal() -> Journal:
    return Journal("boot", lambda key: False)


# Malformed updates

VERSION = 5 << 40


@pytest.mark.parametrize(
    "update",
    [
        DirectoryUpdate(VERSION + 9, 0, Changes(VERSION + 1, bytes(3), b"")),
        DirectoryUpdate(VERSION + 9, 0, Changes(VERSION + 1, b"", bytes(5))),
        DirectoryUpdate(2 * VERSION, 0, Changes(VERSION + 1, bytes(4), b"")),
    ],
)
def test_malformed_datagram_update_is_rejected(update: DirectoryUpdate) -> None:
    with pytest.raises(RemoteProtocolError):
        Directory("a", _journal()).apply_update("b", update, 2)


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
    directory.apply_update("b", DirectoryUpdate(VERSION + 1, 0, Changes(0, key_hashes.encode_list([7]), b"")), 2)
    with pytest.raises(RemoteProtocolError):
        directory.apply_response("b", keys, blob)
    assert (directory.entries, directory.version_of("b")) == (1, VERSION + 1)
    directory.check()


def test_changes_from_an_unknown_version_are_ignored() -> None:
    directory = Directory("a", _journal())
    directory.apply_update("b", DirectoryUpdate(VERSION + 5, 0, Changes(0, key_hashes.encode_list([7]), b"")), 2)
    added = key_hashes.encode_list([8])
    assert directory.apply_update("b", DirectoryUpdate(VERSION + 9, 0, Changes(VERSION + 7, added, b"")), 2)  # a gap
    assert directory.apply_update("b", DirectoryUpdate(VERSION + 4, 0, Changes(VERSION + 2, added, b"")), 2)  # late
    directory.apply_response("c", Keys(0, VERSION, 0, 0), b"")  # The peer has since left.
    assert directory.entries == 1
    assert not directory.apply_update(
        "b", DirectoryUpdate(VERSION + 6, 0, Changes(VERSION + 3, added, b"")), 2
    )  # The delta spans the known version.
    assert directory.entries == 2


@given(st.binary(max_size=datagrams.DATAGRAM_BYTES_MAX))
def test_random_update_bytes_are_rejected_or_decoded(data: bytes) -> None:
    directory = Directory("a", _journal())
    try:
        _, _, update = datagrams.decode_datagram(data)
        if update is not None:
            directory.apply_update("b", update, 2)
    except RemoteProtocolError:
        pass
    directory.check()


def test_datagram_with_update_fits_size_limit() -> None:
    update = DirectoryUpdate(2**62, 2**62, Changes(2**62, bytes(messages.CHANGES_BYTES_MAX), b""))
    probe = datagrams.Probe(2**32 - 1, "x" * 64, "y" * 64, bytes(16))
    budget_bytes = datagrams.rumor_budget_bytes(probe, update)
    assert budget_bytes > 400
    datagram = datagrams.encode_datagram(probe, [datagrams.encode_rumor(datagrams.Suspected("z", 0, "y"))], update)
    message, rumors, decoded_update = datagrams.decode_datagram(datagram)
    assert (message, decoded_update) == (probe, update)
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

    @rule(pair=st.permutations(NAMES), is_ack_lost=st.booleans())
    def probe(self, pair: list[str], is_ack_lost: bool) -> None:
        self.nodes[pair[0]].probe_peer(self.nodes[pair[1]], is_ack_lost=is_ack_lost)

    @rule(pair=st.permutations(NAMES), number=st.integers(0, 700))
    def lookup(self, pair: list[str], number: int) -> None:
        local, remote = self.nodes[pair[0]], self.nodes[pair[1]]
        if remote.name in local.holders_of(number) and key(number) not in remote.stored:
            local.directory.record_miss(remote.name, key(number))

    @invariant()
    def bookkeeping_agrees(self) -> None:
        for node in self.nodes.values():
            node.directory.check()

    def teardown(self) -> None:
        for local in self.nodes.values():
            for remote in self.nodes.values():
                if local is not remote:
                    local.probe_peer(remote)
        for local in self.nodes.values():
            others = [remote for remote in self.nodes.values() if remote is not local]
            for number in range(0, 700, 7):
                assert local.holders_of(number) == [] or set(local.holders_of(number)) <= set(NAMES)
                assert sorted(local.holders_of(number)) == sorted(o.name for o in others if key(number) in o.stored)


AnyOrder.TestCase.settings = settings(max_examples=examples(30), stateful_step_count=20, deadline=None)
TestAnyOrder = AnyOrder.TestCase


def test_versions_of_two_boots_differ() -> None:
    assert boot_of(VERSION + 3) == boot_of(VERSION) != boot_of(2 * VERSION)
    assert array("I").itemsize == key_hashes.KEY_HASH_BYTES


def test_list_of_the_earliest_departure_is_dropped_at_the_limit(monkeypatch):
    node = Node("a")
    for number, name in enumerate("bcd"):
        (peer := Node(name)).put(number)
        node.probe_peer(peer)
    monkeypatch.setattr(directory, "TRACKED_MAX", 2)
    for name in "bcd":
        node.directory.remove_peer(name)
    assert [bool(node.directory.last_version_of(name)) for name in "bcd"] == [False, True, True]
    assert node.directory.entries == 2


def knowing_b(*numbers):
    node, peer = Node("a"), Node("b")
    peer.put(*numbers)
    node.probe_peer(peer)
    return node, peer


def test_memory_use_includes_replicas_and_the_own_list_with_its_snapshot():
    node, _ = knowing_b(1, 2, 3)
    node.put(4)
    _, blob = node.directory.journal.build_response(0)
    assert node.directory.nbytes == 3 * key_hashes.KEY_HASH_BYTES + 8 + len(blob)


def test_fetched_list_ends_the_misses_and_counts_as_announced():
    node, peer = knowing_b(1)
    node.directory.record_miss("b", key(1))
    peer.put(2)
    node.directory.apply_response("b", *peer.directory.journal.build_response(node.directory.version_of("b")))
    assert node.holders_of(1) == ["b"]
    node.directory.remove_peer("b")
    assert node.directory.last_version_of("b") == peer.directory.journal.flush()


def test_only_the_latest_misses_hide_a_holder(monkeypatch):
    monkeypatch.setattr(directory, "MISSED_MAX", 2)
    node, _ = knowing_b(1, 2, 3)
    for number in 1, 2, 3:
        node.directory.record_miss("b", key(number))
    assert list(map(node.holders_of, (1, 2, 3))) == [["b"], [], []]


@pytest.mark.parametrize("is_complete", [False, True])
def test_list_of_a_departed_member_is_kept_until_it_returns_with_a_complete_one(is_complete):
    node, _ = knowing_b(1)
    changes = node.directory.changes
    node.directory.remove_peer("b")
    assert node.directory.changes > changes
    returned = Node("b", boot=1)
    if not is_complete:
        returned.directory.journal.begin_listing()
    node.probe_peer(returned)
    assert node.directory.is_held(key(1)) != is_complete
    node.directory.remove_peer("b")
    node.directory.check()


def test_key_that_is_still_uncovered_spares_a_check_of_the_whole_list(monkeypatch):
    node, peer = knowing_b(*range(10))
    node.directory.remove_peer("b")
    version, checks = peer.directory.journal.flush(), watch(monkeypatch, Journal, "select_missing")
    assert [node.directory.check_coverage("b", version, []) for _ in range(2)] == [False, False]
    assert len(checks.call_args.args[1]) == 1


def test_mark_follows_a_file_label_and_counts_only_while_its_holder_is_present():
    local, remote = Node("a"), Node("b")

    def find_marked():
        local.probe_peer(remote)
        return [number for number in range(4) if local.directory.lists_file_label(key(number))]

    remote.file_labels.update(map(key, range(3)))
    remote.put(0, 1, 2, 3)
    assert find_marked() == [0, 1, 2]
    remote.file_labels.remove(key(0))
    remote.put(0)
    remote.remove(1)
    assert (find_marked(), len(remote.directory.journal)) == ([2], 4)
    local.directory.remove_peer("b")
    assert (local.directory.lists_file_label(key(2)), local.directory.is_held_by_departed(key(2))) == (False, True)


def exchange_lists(node, *others):
    for other in others:
        node.probe_peer(other)


@pytest.mark.parametrize("has_list", [True, False])
def test_departed_peer_is_recopied_once_each_remaining_key_has_two_copies(has_list):
    def is_recopied(is_everyone=True):
        exchange_lists(a, b)
        return a.directory.check_second_copies("c", version, ["b"], is_everyone=is_everyone)

    a, b, c = map(Node, NAMES)
    a.put(1, 3)
    b.put(2)
    c.put(1, 2, 3)
    exchange_lists(a, b, c)
    a.directory.remove_peer("c")
    version = a.directory.last_version_of("c") if has_list else 0
    assert not is_recopied()
    b.put(1, 4)  # A later key does not count.
    a.remove(3)
    assert not is_recopied()
    a.put(2)
    assert not is_recopied(is_everyone=False)  # A member that is away may have the only copy of key 3.
    assert is_recopied()


def test_too_many_single_copies_are_not_remembered(monkeypatch):
    monkeypatch.setattr("edgecache.node.directory.directory.SINGLES_MAX", 2)
    monkeypatch.setattr("edgecache.node.directory.directory.RANGE_KEYS", 2)
    a, b, _ = map(Node, NAMES)
    a.put(1, 2, 3)
    for copied, added, expected in ((), (), False), ((1, 2, 3), (4,), False), ((4,), (5,), True):
        b.put(*copied)
        a.put(*added)
        exchange_lists(a, b)
        assert a.directory.check_second_copies("c", 0, ["b"], is_everyone=True) == expected


def test_list_of_a_replicated_peer_shows_no_entry_as_held():
    a, _, c = map(Node, NAMES)
    c.put(1)
    exchange_lists(a, c)
    a.directory.remove_peer("c")
    for is_replicated in True, False:
        a.directory.set_replicated("c", is_replicated=is_replicated)
        assert a.directory.is_held(key(1)) == a.directory.is_held_by_departed(key(1)) == (not is_replicated)
