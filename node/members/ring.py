"""Key -> owner and replicas: a consistent-hash ring with virtual nodes, weighted by capacity. Pure.

Every node computes the same ring from the same members, so a key's holders need no lookup and no agreement. When a
member goes, its keys move to the next nodes on the ring, where their replicas already are; no other key moves.
Karger et al., "Consistent Hashing and Random Trees" (STOC 1997); the ring itself is uhashring's ketama.
"""

from __future__ import annotations

import math
from array import array
from bisect import bisect
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import lru_cache
from itertools import chain, islice
from typing import TYPE_CHECKING

from uhashring import HashRing

if TYPE_CHECKING:
    pass


NodeId = str

VIRTUAL_NODES = 40  # uhashring's ketama makes 4 points of each
VIRTUAL_NODES_MIN = 32
VIRTUAL_NODES_MAX = 64
_USUAL_CAPACITY_BYTES = 1024**3
_HOLDERS_REMEMBERED = 16_384


def virtual_nodes(capacity_bytes: int) -> int:
    """How many virtual nodes a device gets: 40 at 1 GiB, 32 from 400 MiB down, 64 from 6.6 GiB up.

    40 × (capacity / 1 GiB) ^ ¼, so that a big device holds more without drawing most requests to itself. It depends
    only on the device: relative to the cluster's mean, each join would move keys between all other nodes.
    """
    share = math.pow(max(capacity_bytes, 1) / _USUAL_CAPACITY_BYTES, 0.25)
    return max(VIRTUAL_NODES_MIN, min(VIRTUAL_NODES_MAX, round(VIRTUAL_NODES * share)))


class Ring:
    """Places keys on one set of members."""

    def __init__(self, capacities: Mapping[NodeId, int], copies: int) -> None:
        self._place({node: virtual_nodes(capacities[node]) for node in sorted(capacities)}, copies)

    def _place(self, placed: dict[NodeId, int], copies: int) -> None:
        self.copies = copies
        self.nodes = tuple(placed)
        self.virtual_nodes = placed
        self._points = _points(tuple(self.virtual_nodes.items()))
        self._remembered = lru_cache(_HOLDERS_REMEMBERED)(self._first)

    def without(self, nodes: Collection[NodeId]) -> Ring:
        """The ring of these members without `nodes`."""
        ring = object.__new__(Ring)
        ring._place({node: count for node, count in self.virtual_nodes.items() if node not in nodes}, self.copies)
        return ring

    def holders(self, key: bytes) -> tuple[NodeId, ...]:
        """The owner of `key`, then its replicas: `copies` different nodes, or all if there are fewer."""
        return self._remembered(key)

    def walk(self, key: bytes) -> Iterator[NodeId]:
        """Every node once, in ring order from `key` on: its holders, then those that would replace them."""
        return self._points.walk(key)

    def _first(self, key: bytes) -> tuple[NodeId, ...]:
        return tuple(islice(self._points.walk(key), self.copies))


def takers(
    key: bytes, me: NodeId, before: Ring, after: Ring, believed: Callable[[bytes], Collection[NodeId]]
) -> list[NodeId]:
    """The nodes to which this node must copy `key`, which it holds, when the ring changes from `before` to `after`.

    `believed(key)`: the other nodes that are believed to hold it. A key moves only if the ring gives it a new holder.
    One node copies it: the first of its former holders that is still a member and has it. If all of those are gone, it
    is the first by id of the nodes that have a copy for their own use.
    """
    former = before.holders(key)
    new = [node for node in after.holders(key) if node not in former and node != me]
    if not new or (former and former[0] == me):
        return new
    others = [node for node in believed(key) if node in after.virtual_nodes]
    for node in former:
        if node == me:
            return new
        if node in others:
            return []
    return new if all(me < node for node in others if node not in new) else []


class _Points:
    """The sorted points of all nodes. uhashring's own walk copies half of them: 48,000 for 300 nodes."""

    def __init__(self, virtual_nodes: Mapping[NodeId, int]) -> None:
        ring = HashRing(nodes={node: {"vnodes": count} for node, count in virtual_nodes.items()}, hash_fn="ketama")
        points = ring.get_points()
        self._positions = array("L", [position for position, _ in points])
        self._nodes = [str(node) for _, node in points]
        self._position_of = ring.hashi

    def walk(self, key: bytes) -> Iterator[NodeId]:
        """Every node once, from the first point after `key` on."""
        first = bisect(self._positions, self._position_of(key.hex()))
        seen: set[NodeId] = set()
        for at in chain(range(first, len(self._nodes)), range(first)):
            node = self._nodes[at]
            if node not in seen:
                seen.add(node)
                yield node


# A member that comes and goes alternates between the same two rings. In a simulation, all nodes of a process share
# them: computed for each of 250 nodes, they had 8 million points, which took 36 s and 1 GB.
@lru_cache(8)
def _points(virtual_nodes: tuple[tuple[NodeId, int], ...]) -> _Points:
    return _Points(dict(virtual_nodes))
