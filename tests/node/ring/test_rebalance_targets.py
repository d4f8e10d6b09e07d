"""Tests for which node sends which key after a membership change."""

from __future__ import annotations

from hashlib import sha256

import pytest
from edgecache.node.ring.ring import Ring, rebalance_targets

GIB = 1024**3
KEYS = [sha256(bytes([n % 256, n // 256])).digest() * 2 for n in range(3000)]


def ring(*numbers: int, replicas: int = 2) -> Ring:
    return Ring({f"node-{n:02}": GIB for n in numbers}, replicas)


def moves(before: Ring, after: Ring, keys: list[bytes] = KEYS) -> dict[tuple[str, bytes], list[str]]:
    """Return the senders for each (new holder, key), assuming that the surviving holders still have their keys."""
    transfers: dict[tuple[str, bytes], list[str]] = {}
    for key in keys:
        survivors = [node for node in before.replicas_of(key) if node in after.nodes]
        for sender in survivors:
            others = [node for node in survivors if node != sender]
            for node in rebalance_targets(key, sender, before, after, lambda key, others=others: others):  # type: ignore[misc]
                transfers.setdefault((node, key), []).append(sender)
    return transfers


@pytest.mark.parametrize("replicas", [1, 2, 3])
@pytest.mark.parametrize(
    ("before", "after"),
    [(range(8), range(9)), (range(9), range(8)), (range(8), range(1, 9)), (range(4), range(8)), (range(1), range(2))],
    ids=["join", "leave", "replaced", "healed", "second"],
)
def test_exactly_one_previous_holder_sends_key_to_each_new_holder(before: range, after: range, replicas: int) -> None:
    old, new = ring(*before, replicas=replicas), ring(*after, replicas=replicas)
    keys = KEYS[:600]
    transfers = moves(old, new, keys)
    expected = {
        (node, key)
        for key in keys
        if any(holder in new.nodes for holder in old.replicas_of(key))
        for node in new.replicas_of(key)
        if node not in old.replicas_of(key)
    }
    assert set(transfers) == expected
    assert all(len(senders) == 1 for senders in transfers.values())


@pytest.mark.parametrize("size", [2, 8, 32])
def test_a_join_moves_no_more_than_the_newcomers_share(size: int) -> None:
    before, after = ring(*range(size)), ring(*range(size + 1))
    moved = len(moves(before, after))
    ideal = len(KEYS) * 2 / (size + 1)
    assert moved <= 1.3 * ideal


def test_one_caching_node_sends_key_if_no_previous_holder_remains() -> None:
    before, after = ring(*range(6)), ring(*range(2, 6))
    lost = next(key for key in KEYS if set(before.replicas_of(key)) == {"node-00", "node-01"})
    new = list(after.replicas_of(lost))
    caching_nodes = [node for node in after.nodes if node not in new]
    assert len(caching_nodes) == 2
    senders = [
        sender
        for sender in caching_nodes
        if rebalance_targets(
            lost, sender, before, after, lambda key, sender=sender: [node for node in caching_nodes if node != sender]
        )  # type: ignore[misc]
    ]
    assert senders == caching_nodes[:1]


def test_next_previous_holder_replaces_one_that_lost_key() -> None:
    before, after = ring(*range(8)), ring(*range(9))
    key = next(key for key in KEYS if "node-08" in after.replicas_of(key))
    first, second = before.replicas_of(key)
    assert rebalance_targets(key, second, before, after, lambda key: [first]) == []
    assert rebalance_targets(key, second, before, after, lambda key: []) == ["node-08"]
    assert rebalance_targets(key, first, before, after, lambda key: [second]) == ["node-08"]


def test_node_sends_a_key_neither_to_itself_nor_on_behalf_of_a_former_member():
    before, after = ring(0, replicas=1), ring(1, 2)
    assert rebalance_targets(KEYS[0], "node-02", before, after, lambda key: ["node-00"]) == ["node-01"]


def test_first_rebalance_sends_cached_keys_even_if_a_new_holder_reports_them():
    assert rebalance_targets(KEYS[0], "node-02", ring(), ring(1, 2), lambda key: ["node-01"]) == ["node-01"]


def test_directory_is_not_consulted_for_a_key_that_stays_or_by_its_previous_owner():
    before, after = ring(0, 1), ring(0, 1, 2)
    for key in KEYS[:50]:
        owner, replica = before.replicas_of(key)
        moves_to = [node for node in after.replicas_of(key) if node == "node-02"]
        assert rebalance_targets(key, owner if moves_to else replica, before, after, pytest.fail) == moves_to
