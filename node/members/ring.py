"""A consistent hash ring with capacity-weighted virtual nodes, which maps each key to its owner and replicas.

Every node computes the same ring from the same members, so locating a key needs no lookup or consensus. When a member
leaves, its keys pass to the next nodes on the ring, which already have replicas, and no other key moves. See Karger et
al., "Consistent Hashing and Random Trees" (STOC 1997). The points come from uhashring's ketama implementation.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import lru_cache
from itertools import chain, islice

import numpy as np
from numpy.typing import NDArray
from uhashring import HashRing

from ...protocol.messages import MEMBERS_MAX

NodeId = str

VIRTUAL_NODES = 40  # Ketama creates 4 points per virtual node.
VIRTUAL_NODES_MIN = 32
VIRTUAL_NODES_MAX = 64
_REFERENCE_CAPACITY_BYTES = 1024**3
_HOLDERS_CACHE_SIZE = 16_384
_position_of = HashRing(hash_fn="ketama").hashi


def virtual_nodes(capacity_bytes: int) -> int:
    """Return the number of virtual nodes for a capacity: 40 at 1 GiB, 32 up to 400 MiB, and 64 from 6.6 GiB.

    The formula, 40 × (capacity / 1 GiB) ^ ¼, lets a large device store more without attracting most requests. It
    ignores the other members, because a weight relative to the cluster mean would move keys between all nodes on every
    join.
    """
    weight = math.pow(max(capacity_bytes, 1) / _REFERENCE_CAPACITY_BYTES, 0.25)
    return max(VIRTUAL_NODES_MIN, min(VIRTUAL_NODES_MAX, round(VIRTUAL_NODES * weight)))


class Ring:
    """An immutable hash ring for one set of members."""

    def __init__(self, capacities: Mapping[NodeId, int], replicas: int) -> None:
        """Build the ring from each member's capacity in bytes. `replicas` counts a key's owner too."""
        self._build({node: virtual_nodes(capacities[node]) for node in sorted(capacities)}, replicas)

    def _build(self, counts: dict[NodeId, int], replicas: int) -> None:
        """Initialize the ring from the number of virtual nodes of each member."""
        self.replicas = replicas
        self.nodes = tuple(counts)
        self.virtual_nodes = counts
        self._points = _build_points(tuple(self.virtual_nodes.items()))
        self._cached_holders = lru_cache(_HOLDERS_CACHE_SIZE)(self._compute_holders)

    def without(self, nodes: Collection[NodeId]) -> Ring:
        """Return a copy of this ring that excludes `nodes`."""
        ring = object.__new__(Ring)
        ring._build({node: count for node, count in self.virtual_nodes.items() if node not in nodes}, self.replicas)
        return ring

    def holders(self, key: bytes) -> tuple[NodeId, ...]:
        """Return the `replicas` distinct nodes that should store `key`, owner first, or all if there are fewer."""
        return self.nodes if len(self.nodes) == 1 else self._cached_holders(key)

    def walk(self, key: bytes) -> Iterator[NodeId]:
        """Iterate over the preference list of `key`: every node once, in ring order, starting with the owner."""
        return self._points.walk(key)

    def _compute_holders(self, key: bytes) -> tuple[NodeId, ...]:
        """Compute `holders(key)` without the cache."""
        return tuple(islice(self._points.walk(key), self.replicas))


def rebalance_targets(
    key: bytes, me: NodeId, before: Ring, after: Ring, reported_holders: Callable[[bytes], Collection[NodeId]]
) -> list[NodeId]:
    """Return the nodes to which `me` must send its copy of `key` when the ring changes from `before` to `after`.

    A key is sent only to its new holders, and by only one node: the first previous holder that is still a member and
    has the key. If there is none, the node with the lowest ID among those that cache the key sends it.
    `reported_holders(key)` returns the peers that have the key according to the directory.
    """
    previous = before.holders(key)
    new = [node for node in after.holders(key) if node not in previous and node != me]
    if not new or (previous and previous[0] == me):
        return new
    others = [node for node in reported_holders(key) if node in after.virtual_nodes]
    for node in previous:
        if node == me:
            return new
        if node in others:
            return []
    return new if all(me < node for node in others if node not in new) else []


@lru_cache(2 * MEMBERS_MAX)
def _member_positions(node: NodeId, count: int) -> NDArray[np.uint64]:
    """Return the positions of one member's points, which do not depend on the other members."""
    points = HashRing(nodes={node: {"vnodes": count}}, hash_fn="ketama").get_points()
    return np.array([position for position, _ in points], np.uint64)


class _Points:
    """The ring's sorted points. uhashring would insert them one by one, which takes seconds for 1,000 members."""

    def __init__(self, virtual_nodes: Mapping[NodeId, int]) -> None:
        self._members = tuple(virtual_nodes)
        # Each point is a 32-bit position followed by the index of its member.
        parts = [
            _member_positions(*member) << np.uint64(32) | np.uint64(index)
            for index, member in enumerate(virtual_nodes.items())
        ]
        points = np.sort(np.concatenate([np.empty(0, np.uint64), *parts]))
        positions = (points >> np.uint64(32)).astype(np.uint32)
        points = points[
            np.append(positions[1:] != positions[:-1], True)[: len(points)]
        ]  # The last member wins a collision.
        self._positions = array("I", (points >> np.uint64(32)).astype(np.uint32).tobytes())
        self._indexes = array("I", points.astype(np.uint32).tobytes())

    def walk(self, key: bytes) -> Iterator[NodeId]:
        """Yield every node once, starting at the first point after the hash of `key`."""
        if len(self._members) == 1:
            yield self._members[0]
            return
        first = bisect(self._positions, _position_of(key.hex()))
        seen: set[NodeId] = set()
        for index in chain(range(first, len(self._indexes)), range(first)):
            node = self._members[self._indexes[index]]
            if node not in seen:
                seen.add(node)
                yield node
                if len(seen) == len(self._members):
                    return


# A flapping member alternates between the same two rings. Simulated nodes also share this cache: separate rings for 250
# nodes had 8 million points, which took 36 s and 1 GB.
@lru_cache(8)
def _build_points(virtual_nodes: tuple[tuple[NodeId, int], ...]) -> _Points:
    """Return the ring's points for (node ID, virtual node count) pairs. The result is cached and shared."""
    return _Points(dict(virtual_nodes))
