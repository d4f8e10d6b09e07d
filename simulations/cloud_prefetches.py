"""Counts the hits that a prefetch from the cloud made possible. Their responses name only a device's tier."""

from __future__ import annotations

import asyncio
import math

from ..node.lookup.results import FoundFeatures
from ..node.node import Node
from ..protocol.features import Source
from .cluster import Cluster

_Copy = tuple[str, bytes]  # A node's name and a packed key.


class CloudPrefetches:
    """Credits the cloud with the first hit on each copy prefetched from it. Create this before the nodes start."""

    def __init__(self, cluster: Cluster) -> None:
        self.hits = 0
        self._unused: set[_Copy] = set()
        self._served_at: dict[_Copy, float] = {}
        self._cluster = cluster
        self._watched_disks: set[int] = set()
        cluster.start_listeners.append(self._watch)

    def record_response(self, node: Node, found: FoundFeatures) -> None:
        """Note a response that `node` gave to its client."""
        if not node.store.cloud.is_configured:
            return
        key = found.payload.key.packed
        if found.source in (Source.MEMORY, Source.DISK, Source.PEER) and (found.node, key) in self._unused:
            self.hits += 1
        self._unused -= {(found.node, key), (node.name, key)}
        self._served_at[node.name, key] = asyncio.get_running_loop().time()

    def _watch(self, index: int, node: Node) -> None:
        node.prefetcher.cloud_listeners.append(lambda key, started_at: self._add(node, key, started_at))
        node.store.memory.eviction_listeners.append(lambda payload: self._forget_if_gone(index, payload.key.packed))
        if node.store.disk is not None and index not in self._watched_disks:  # A disk outlives its node.
            self._watched_disks.add(index)
            node.store.disk.tier.drop_listeners.append(lambda key: self._forget_if_gone(index, key))

    def _add(self, node: Node, key: bytes, started_at: float) -> None:
        is_late = self._served_at.get((node.name, key), -math.inf) > started_at
        if not is_late and key in node.store:
            self._unused.add((node.name, key))

    def _forget_if_gone(self, index: int, key: bytes) -> None:
        if self._unused and key not in (node := self._cluster.nodes[index]).store:
            self._unused.discard((node.name, key))
