"""Replicates new entries to their owners on the hash ring, falling back to the next nodes on the ring."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from ...common.tasks import TaskSet

if TYPE_CHECKING:
    from ...protocol.messages import Applied
    from ...protocol.payload import Payload
    from ..members.ring import NodeId
    from ..peers.peer_selector import PeerSelector
    from ..validity.write_order import OrderedWrite

# If a replica takes longer than this, the next node on the ring receives the entry instead.
PUT_TIMEOUT_S = 0.5
# Replications that continue after their response: about 10 MB of typical payloads. Further ones are skipped.
REPLICATIONS_MAX = 64
HINTS_MAX = 1024  # Beyond this, the oldest hint is dropped and its key stays under-replicated.
TRIES_MAX = 8


class Replicator:
    """Sends new entries to their replicas and records failed transfers for retry."""

    def __init__(self, peer_selector: PeerSelector, now: Callable[[], float]) -> None:
        self.backlog = ReplicationBacklog()
        """Hints for the entries that replicas have not accepted yet."""
        self._peer_selector = peer_selector
        self._now = now
        self._in_flight: TaskSet[dict[NodeId, Applied]] = TaskSet()

    async def replicate(
        self, payload: Payload, started: float, write: OrderedWrite | None = None
    ) -> dict[NodeId, Applied]:
        """Send `payload` to as many nodes as the ring requires, and return the responses by node.

        Args:
            started: When its encode started.
            write: For a put, the write whose tombstone the replicas record.
        """
        ring, me = self._peer_selector.rings.ring(), self._peer_selector.me
        wanted = ring.replicas - (me in ring.holders(payload.key.packed))
        walk = ring.walk(payload.key.packed)  # This is lazy, since the first few nodes usually suffice.
        candidates = (node for node in walk if node != me and self._peer_selector.is_available(node))
        accepted: list[NodeId] = []
        responses: dict[NodeId, Applied] = {}
        while len(accepted) < wanted and (batch := list(islice(candidates, wanted - len(accepted)))):
            age_s = self._now() - started
            puts = [self._peer_selector.replicate(node, payload, age_s, PUT_TIMEOUT_S, write) for node in batch]
            results = zip(batch, await asyncio.gather(*puts), strict=True)
            responses |= {node: response for node, response in results if response is not None}
            accepted = [node for node, response in responses.items() if response.count]
            if any(response.stamp > payload.stamp for response in responses.values()):
                break  # The payload has been superseded, so other nodes would refuse it too.
        self._add_hints(payload.key.packed, accepted)
        return responses

    def on_replica_received(self, payload: Payload) -> None:
        """Record hints for the replicas that may still lack a `payload` received from a peer.

        The sender keeps hints too, but may fail before delivering them. Hints are needed only if this node is
        substituting for a replica or the membership is changing.
        """
        key, selector = payload.key.packed, self._peer_selector
        holders, before = selector.rings.ring().holders(key), selector.rings.holders_before_change(key)
        if selector.me not in holders or (before and set(before) != set(holders)):
            self._add_hints(key, ())

    def add_hints_for_departed(self, key: bytes) -> None:
        """On a node that has just lost its last peer, record hints for the previous replicas of a new entry."""
        if self._peer_selector.rings.holders_before_change(key):
            self._add_hints(key, ())

    def _add_hints(self, key: bytes, accepted: Sequence[NodeId]) -> None:
        """Add a hint for every other replica of `key` that is not in `accepted`."""
        selector = self._peer_selector
        # Include the previous ring's replicas. One that returns before rebalancing would otherwise miss this key.
        for node in dict.fromkeys((*selector.holders(key), *selector.rings.holders_before_change(key))):
            if node != selector.me and node not in accepted:
                self.backlog.add(node, key)

    @property
    def has_capacity(self) -> bool:
        """Whether another replication may run in the background."""
        return len(self._in_flight) < REPLICATIONS_MAX

    async def replicate_in_background(self, payload: Payload, started: float, wait_s: float) -> dict[NodeId, Applied]:
        """Start `replicate`, and return its result if it finishes within `wait_s`, or else no responses.

        Unfinished transfers continue afterward. Does nothing without `has_capacity`.
        """
        if not self.has_capacity:
            return {}
        done, _ = await asyncio.wait({self._in_flight.start(self.replicate(payload, started))}, timeout=wait_s)
        return next((task.result() for task in done if not task.cancelled()), {})

    async def close(self) -> None:
        """Cancel all replications in flight."""
        await self._in_flight.close()


class ReplicationBacklog:
    """A bounded set of (node, key) hints for replications that must be retried. This class does no I/O.

    When a replica is slow or down, the next node on the ring stores the entry instead. This is Dynamo's hinted handoff
    (DeCandia et al., SOSP 2007, section 4.6). Both the sender and the substitute keep the hint, in case the sender
    fails. Until it is delivered, the directory locates the entry on the substitute.
    """

    def __init__(self) -> None:
        self._tries: dict[tuple[NodeId, bytes], int] = {}

    def __len__(self) -> int:
        return len(self._tries)

    def add(self, node: NodeId, key: bytes) -> None:
        """Record that `node` still needs `key`, evicting the oldest hint if the backlog is full."""
        if (node, key) not in self._tries and len(self._tries) >= HINTS_MAX:
            del self._tries[next(iter(self._tries))]
        self._tries.setdefault((node, key), 0)

    def next_attempts(self) -> list[tuple[NodeId, bytes]]:
        """Return all hints and count one attempt for each. A hint is dropped after `TRIES_MAX` attempts."""
        due = list(self._tries)
        self._tries = {hint: tries + 1 for hint, tries in self._tries.items() if tries + 1 < TRIES_MAX}
        return due

    def discard(self, node: NodeId, key: bytes) -> None:
        """Remove a hint because `node` now has `key` or no longer needs it."""
        self._tries.pop((node, key), None)
