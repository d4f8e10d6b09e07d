"""Tests for key placement on the consistent hash ring."""

from __future__ import annotations

from hashlib import sha256

import pytest
from edgecache.node.members.ring import Ring, virtual_nodes
from uhashring import HashRing

GIB = 1024**3
KEYS = [sha256(bytes([n % 256, n // 256])).digest() * 2 for n in range(4000)]


def ring(size: int, replicas: int = 2) -> Ring:
    return Ring({f"node-{n}": GIB for n in range(size)}, replicas)


def test_every_node_computes_the_same_holders_in_any_order() -> None:
    forwards = Ring({"a": GIB, "b": 2 * GIB, "c": GIB}, 2)
    backwards = Ring({"c": GIB, "b": 2 * GIB, "a": GIB}, 2)
    assert [forwards.holders(key) for key in KEYS] == [backwards.holders(key) for key in KEYS]


@pytest.mark.parametrize(("size", "expected"), [(0, 0), (1, 1), (2, 2), (8, 2)])
def test_holder_count_is_replica_count_capped_by_cluster_size(size: int, expected: int) -> None:
    for key in KEYS[:200]:
        holders = ring(size).holders(key)
        assert len(holders) == len(set(holders)) == expected


def test_walk_starts_with_holders_and_visits_each_node_once() -> None:
    eight_nodes = ring(8)
    for key in KEYS[:200]:
        walk = list(eight_nodes.walk(key))
        assert tuple(walk[:2]) == eight_nodes.holders(key)
        assert sorted(walk) == list(eight_nodes.nodes)


def test_removing_node_promotes_replica_and_moves_no_other_keys() -> None:
    before, after = ring(8), Ring({f"node-{n}": GIB for n in range(7)}, 2)
    for key in KEYS:
        survivors = [node for node in before.walk(key) if node != "node-7"]
        assert list(after.walk(key)) == survivors


def test_keys_are_evenly_distributed() -> None:
    eight_nodes = ring(8)
    owned = dict.fromkeys(eight_nodes.nodes, 0)
    for key in KEYS:
        owned[eight_nodes.holders(key)[0]] += 1
    assert max(owned.values()) < 1.3 * len(KEYS) / 8
    assert min(owned.values()) > 0.7 * len(KEYS) / 8


@pytest.mark.parametrize(
    ("capacity", "expected"), [(0, 32), (GIB // 4, 32), (GIB, 40), (3 * GIB, 53), (8 * GIB, 64), (10**15, 64)]
)
def test_a_bigger_device_gets_more_virtual_nodes(capacity: int, expected: int) -> None:
    assert virtual_nodes(capacity) == expected


def test_holders_are_those_of_uhashring() -> None:
    ring = Ring({f"n{number}": 2 ** (27 + number % 8) for number in range(20)}, 2)
    reference = HashRing({node: {"vnodes": count} for node, count in ring.virtual_nodes.items()}, hash_fn="ketama")
    for number in range(500):
        key = number.to_bytes(64, "big")
        assert list(ring.holders(key)) == [node["nodename"] for node in reference.range(key.hex(), 2)]
