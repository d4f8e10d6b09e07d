"""Fetches many keys from peers concurrently, with one request per peer.

If a replica is late, a hedged request goes to the next one. A key is a miss only once every node that may hold it has
responded (`inconclusive.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from ...common.tasks import TaskSet
from ...protocol.features import Source
from ..inconclusive import InconclusiveMiss, unresponsive_error
from .results import FoundFeatures

if TYPE_CHECKING:
    from ...protocol.keys import FeatureKey
    from ...protocol.payload import Payload
    from ..members.ring import NodeId
    from ..peers.peer_selector import PeerSelector


class BatchSearch:
    """Searches peers for many keys."""

    def __init__(self, selector: PeerSelector, *, accepts: Callable[..., bool], now: Callable[[], float]) -> None:
        """Use `accepts(payload, min_fidelity=...)` to validate the payloads that peers return."""
        self._selector = selector
        self._accepts = accepts
        self._now = now

    async def find(
        self, keys: Sequence[FeatureKey], deadline: float, min_fidelity: float = -1.0
    ) -> tuple[dict[FeatureKey, FoundFeatures], dict[FeatureKey, InconclusiveMiss]]:
        """Return the features found on peers by `deadline`, and an error for each key whose miss is inconclusive."""
        accepts = partial(self._accepts, min_fidelity=min_fidelity)
        search = _Search(self._selector, keys, accepts, deadline, self._now)
        try:
            await search.query_replicas()
            await search.query_listed()
            await search.query_unlisted()
            await search.wait(deadline)
        finally:
            search.cancel()
        return search.found, search.inconclusive_misses()


class _Search:
    """The search for one batch of keys."""

    def __init__(
        self,
        selector: PeerSelector,
        keys: Sequence[FeatureKey],
        accepts: Callable[[Payload], bool],
        deadline: float,
        now: Callable[[], float],
    ) -> None:
        self.found: dict[FeatureKey, FoundFeatures] = {}
        self._selector = selector
        self._keys = {key.packed: key for key in keys}
        self._accepts = accepts
        self._deadline = deadline
        self._now = now
        self._in_flight: TaskSet[None] = TaskSet()
        self._misses: set[tuple[NodeId, bytes]] = set()

    def inconclusive_misses(self) -> dict[FeatureKey, InconclusiveMiss]:
        """Return an error for each missing key that an unresponsive node may hold."""
        selector, errors = self._selector, {}
        for key in self._missing():
            if nodes := [node for node in selector.possible_holders(key) if (node, key) not in self._misses]:
                errors[self._keys[key]] = unresponsive_error(list(map(selector.peers.name, nodes)))
        return errors

    async def query_replicas(self) -> None:
        """Request each key from its cheapest replica, and then from the next ones while it is still missing."""
        selector = self._selector
        await self._query_by_rank({key: selector.sort_by_cost(selector.holders(key)) for key in self._keys})

    async def query_listed(self) -> None:
        """Request the missing keys from other members that list them, cheapest first."""
        selector = self._selector
        await self._query_by_rank({key: selector.sort_by_cost(selector.extra_holders(key)) for key in self._missing()})

    async def _query_by_rank(self, nodes: dict[bytes, list[NodeId]]) -> None:
        """Fetch in rounds. Round n requests each missing key from the n-th of its `nodes`."""
        for rank in range(max(map(len, nodes.values()), default=0)):
            plan: dict[NodeId, list[bytes]] = {}
            for key in self._missing():
                if rank < len(nodes.get(key, ())):
                    plan.setdefault(nodes[key][rank], []).append(key)
            await self._fetch(plan)

    async def query_unlisted(self) -> None:
        """Start probing members whose key lists are unknown, and fetch the missing keys that they hold."""
        missing = self._missing()
        others: list[NodeId] = []
        while missing and (batch := self._selector.unsynced_peers(exclude=others)):
            others += batch
        unclaimed = set(missing)

        async def probe(node: NodeId) -> None:
            present = await self._selector.has(node, missing, self._deadline - self._now())
            if present is None:
                return
            self._misses.update((node, key) for key in missing if key not in present)
            wanted = [key for key in missing if key in present and key in unclaimed]
            unclaimed.difference_update(wanted)  # Fetch each key from the first node that confirms it.
            if wanted:
                await self._fetch_from(node, wanted)

        for node in others:
            self._in_flight.start(probe(node))

    async def wait(self, deadline: float) -> None:
        """Wait until all requests have completed, all keys are found or `deadline` has passed."""
        while self._in_flight and len(self.found) < len(self._keys) and (remaining_s := deadline - self._now()) > 0:
            done, _ = await asyncio.wait(
                tuple(self._in_flight), timeout=remaining_s, return_when=asyncio.FIRST_COMPLETED
            )
            for task in done:
                task.result()

    def cancel(self) -> None:
        """Cancel in-flight requests."""
        self._in_flight.cancel()

    def _missing(self) -> list[bytes]:
        """Return the packed keys that have not been found yet."""
        return [packed for packed, key in self._keys.items() if key not in self.found]

    async def _fetch(self, plan: dict[NodeId, list[bytes]]) -> None:
        """Request each node's keys in `plan`, and wait until they arrive or it is time to hedge."""
        for node, keys in plan.items():
            self._in_flight.start(self._fetch_from(node, keys))
        if plan:
            costs = self._selector.costs
            hedge_after_s = max(costs.hedge_after_s(node, len(keys)) for node, keys in plan.items())
            await self.wait(min(self._deadline, self._now() + hedge_after_s))

    async def _fetch_from(self, node: NodeId, keys: Iterable[bytes]) -> None:
        """Fetch `keys` from `node`, and record each as found or as a miss on that node."""
        response = await self._selector.get_many(node, list(keys), self._deadline - self._now())
        for packed, payload in response.items():
            if payload is None or not self._accepts(payload):
                self._misses.add((node, packed))
            else:
                found = FoundFeatures(payload, Source.PEER, self._selector.peers.name(node))
                self.found.setdefault(self._keys[packed], found)
