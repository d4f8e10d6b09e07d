"""Observes whether a site has each entry when it is requested, so that a report can explain the misses."""

from __future__ import annotations

from collections import Counter

from ..node.node import Node
from .cluster import Cluster
from .record import Presence


class PresenceTracker:
    """Follows the entries of a cluster by packed key, without affecting its nodes. Create it before they start."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._evicted: set[bytes] = set()
        self._in_flight: Counter[bytes] = Counter()
        cluster.start_listeners.append(self._watch)

    def start_request(self, key: bytes) -> Presence:
        """Note a request, and return the state in which it finds its entry."""
        self._in_flight[key] += 1
        if self._is_stored(key):
            return Presence.AT_SITE
        if key in self._evicted:
            return Presence.EVICTED
        return Presence.AT_SITE if self._in_flight[key] > 1 else Presence.ABSENT

    def finish_request(self, key: bytes, *, is_served: bool) -> None:
        """Note a response. An entry for which no device had room counts as evicted."""
        self._in_flight[key] -= 1
        if not self._in_flight[key]:
            del self._in_flight[key]
        if is_served:
            self._review(key)

    def _watch(self, index: int, node: Node) -> None:
        node.store.memory.eviction_listeners.append(lambda payload: self._review(payload.key.packed))
        disk = node.store.disk
        if disk is not None and self._review not in disk.tier.drop_listeners:  # A disk outlives its node.
            disk.tier.drop_listeners.append(self._review)

    def _review(self, key: bytes) -> None:
        if self._is_stored(key):
            self._evicted.discard(key)
        else:
            self._evicted.add(key)

    def _is_stored(self, key: bytes) -> bool:
        cluster = self._cluster
        return any(cluster.is_running(index) and key in node.store for index, node in enumerate(cluster.nodes))
