"""A key list is marked incomplete until it has every key, and replicas keep their accounts through departures."""

import asyncio
from array import array
from unittest.mock import Mock

import pytest
from edgecache.node.directory import directory, fingerprint_set
from edgecache.node.directory.fingerprint_set import FingerprintSet
from edgecache.node.directory.journal import INCOMPLETE, Journal
from edgecache.node.directory.key_lister import HIDDEN_POLL_S, list_keys_forever
from edgecache.node.tiers.disk_gate import DiskGate
from edgecache.protocol import fingerprints
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.fakes import FakeTier
from tests.spies import watch

from .test_directory import Node, key


def snapshot_of(journal, peer_version=0, **options):
    keys, blob = journal.build_response(peer_version, **options)
    assert keys.since == 0
    return set(fingerprints.unpack(keys.added, blob))


@pytest.mark.parametrize("obstacle", ["opening", "withheld", "hidden"])
@in_virtual_time
async def test_list_is_incomplete_until_every_stored_key_is_visible(obstacle):
    gate, journal = DiskGate(None if obstacle == "hidden" else FakeTier()), Journal("boot", bool)
    has_hidden_entries = obstacle == "hidden"
    if obstacle == "opening":
        gate.start_opening()
    elif obstacle == "withheld":
        gate.withhold(bool)
    store = Mock(disk_gate=gate, scan_keys=lambda: [[key(1), key(2)]])
    listing = asyncio.ensure_future(list_keys_forever(journal, store, lambda: has_hidden_entries))
    await asyncio.sleep(10)
    version = journal.flush()
    assert snapshot_of(journal) == {INCOMPLETE}
    has_hidden_entries = False
    gate.open()
    gate.release()
    await asyncio.sleep(2 * HIDDEN_POLL_S)
    assert snapshot_of(journal, version) == {fingerprints.fingerprint(key(number)) for number in (1, 2)}
    listing.cancel()


def test_snapshot_from_before_a_listing_is_not_reused():
    (node := Node("a")).put(*range(100))
    journal = node.directory.journal
    before = snapshot_of(journal)
    node.stored.add(key(100))
    journal.list_keys([key(100)])
    journal.finish_listing()
    assert snapshot_of(journal) - before == {fingerprints.fingerprint(key(100))}


def test_truncated_snapshot_is_marked_incomplete():
    (node := Node("a")).put(*range(10))
    truncated = snapshot_of(node.directory.journal, keys_max=4)
    assert (len(truncated), INCOMPLETE in truncated) == (4, True)


def knowing_b(*numbers):
    node, peer = Node("a"), Node("b")
    peer.put(*numbers)
    node.probe_peer(peer)
    return node, peer


def test_memory_use_includes_replicas_and_the_own_list_with_its_snapshot():
    node, _ = knowing_b(1, 2, 3)
    node.put(4)
    _, blob = node.directory.journal.build_response(0)
    assert node.directory.nbytes == 3 * fingerprints.FINGERPRINT_BYTES + 8 + len(blob)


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


@pytest.mark.parametrize(("count", "shards"), [(4, 1), (5, 2), (8, 2), (9, 4)])
def test_set_has_as_few_shards_as_its_size_allows(monkeypatch, count, shards):
    monkeypatch.setattr(fingerprint_set, "SHARD_KEYS_MAX", 4)
    keys, values = FingerprintSet(), [number * (2**32 // count) for number in range(count)]
    keys.replace(array("I", values))
    assert (len(list(keys.scan())), all(value in keys for value in values)) == (shards, True)
    assert max(map(len, keys.scan())) <= 4


@pytest.mark.parametrize(("count", "is_vectorized"), [(2, False), (100, True)])
def test_only_many_keys_are_searched_with_numpy(monkeypatch, count, is_vectorized):
    searches = watch(monkeypatch, FingerprintSet, "select_missing")
    assert not FingerprintSet().contains_any(range(count))
    assert searches.called == is_vectorized
