"""The directory keeps a bounded number of departed lists, and reads only as much of its own as it sends."""

import numpy as np
from edgecache.node.directory import directory
from edgecache.node.directory.journal import Journal

from .test_directory import Node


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


def test_truncated_list_does_not_scan_the_remaining_keys(monkeypatch):
    journal = Journal("boot", bool)
    shards = iter([np.array([2 * at + 1, 2 * at + 2], np.uint64) << np.uint64(32) for at in range(5)])
    monkeypatch.setattr(type(journal._hashes), "scan", lambda self: shards)
    assert list(journal._collect(3)) == [1, 2, 3]
    assert len(list(shards)) >= 2
