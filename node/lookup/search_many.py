"""Fetches many keys from peers concurrently, with one request per peer.

If a replica is late, a hedged request goes to the next one. A key is a miss only once every node that may hold it has
responded (`inconclusive.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from ...common.tasks import Tasks
from ...protocol.features import Source
from .found import FoundFeatures
from .unanswered import Unanswered, silent

if TYPE_CHECKING:
    from ...protocol.keys import FeatureKey
    from ...protocol.payload import Payload
    from ..members.ring import NodeId
    from ..peers.peer_selector import Neighbourhood


class SearchMany:
    """Searches peers for many keys."""

    def __init__(self, neighbourhood: Neighbourhood, *, wants: Callable[..., bool], now: Callable[[], float]) -> None:
        """Use `accepts(payload, min_fidelity=...)` to validate the payloads that peers return."""
        self._neighbourhood = neighbourhood
        self._wants = wants
        self._now = now

    async def find(
        self, keys: Sequence[FeatureKey], deadline: float, min_fidelity: float = -1.0
    ) -> tuple[dict[FeatureKey, FoundFeatures], dict[FeatureKey, Unanswered]]:
        """Return the features found on peers by `deadline`, and an error for each key whose miss is inconclusive."""
        accepts = partial(self._wants, min_fidelity=min_fidelity)
        search = _Search(self._neighbourhood, keys, accepts, deadline, self._now)
        try:
            await search.ask_holders()
            await search.ask_believed()
            await search.ask_unlisted()
            await search.arrive(deadline)
        finally:
            search.cancel()
        return search.found, search.unanswered()


class _Search:
    """The search for one batch of keys."""

    def __init__(
        self,
        neighbourhood: Neighbourhood,
        keys: Sequence[FeatureKey],
        wants: Callable[[Payload], bool],
        deadline: float,
        now: Callable[[], float],
    ) -> None:
        self.found: dict[FeatureKey, FoundFeatures] = {}
        self._neighbourhood = neighbourhood
        self._keys = {key.packed: key for key in keys}
        self._wants = wants
        self._deadline = deadline
        self._now = now
        self._asking: Tasks[None] = Tasks()
        self._denied: set[tuple[NodeId, bytes]] = set()

    def unanswered(self) -> dict[FeatureKey, Unanswered]:
        """Return an error for each missing key that an unresponsive node may hold."""
        selector, errors = self._neighbourhood, {}
        for key in self._missing():
            if nodes := [node for node in selector.may_have(key) if (node, key) not in self._denied]:
                errors[self._keys[key]] = silent(list(map(selector.peers.name, nodes)))
        return errors

    async def ask_holders(self) -> None:
        """Request each key from its cheapest replica, and then from the next ones while it is still missing."""
        selector = self._neighbourhood
        await self._ask_by_rank({key: selector.by_cost(selector.holders(key)) for key in self._keys})

    async def ask_believed(self) -> None:
        """Request the missing keys from other members that list them, cheapest first."""
        selector = self._neighbourhood
        await self._ask_by_rank({key: selector.by_cost(selector.believed(key)) for key in self._missing()})

    async def _ask_by_rank(self, nodes: dict[bytes, list[NodeId]]) -> None:
        """Fetch in rounds. Round n requests each missing key from the n-th of its `nodes`."""
        for rank in range(max(map(len, nodes.values()), default=0)):
            plan: dict[NodeId, list[bytes]] = {}
            for key in self._missing():
                if rank < len(nodes.get(key, ())):
                    plan.setdefault(nodes[key][rank], []).append(key)
            await self._fetch(plan)

    async def ask_unlisted(self) -> None:
        """Start probing members whose key lists are unknown, and fetch the missing keys that they hold."""
        missing = self._missing()
        others: list[NodeId] = []
        while missing and (batch := self._neighbourhood.unlisted(without=others)):
            others += batch
        unclaimed = set(missing)

        async def probe(node: NodeId) -> None:
            present = await self._neighbourhood.has(node, missing, self._deadline - self._now())
            if present is None:
                return
            self._denied.update((node, key) for key in missing if key not in present)
            wanted = [key for key in missing if key in present and key in unclaimed]
            unclaimed.difference_update(wanted)  # Fetch each key from the first node that confirms it.
            if wanted:
                await self._get(node, wanted)

        for node in others:
            self._asking.start(probe(node))

    async def arrive(self, until: float) -> None:
        """Wait until all requests have completed, all keys are found or `deadline` has passed."""
        while self._asking and len(self.found) < len(self._keys) and (remaining_s := until - self._now()) > 0:
            done, _ = await asyncio.wait(tuple(self._asking), timeout=remaining_s, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()

    def cancel(self) -> None:
        """Cancel in-flight requests."""
        self._asking.cancel()

    def _missing(self) -> list[bytes]:
        """Return the packed keys that have not been found yet."""
        return [packed for packed, key in self._keys.items() if key not in self.found]

    async def _fetch(self, plan: dict[NodeId, list[bytes]]) -> None:
        """Request each node's keys in `plan`, and wait until they arrive or it is time to hedge."""
        for node, keys in plan.items():
            self._asking.start(self._get(node, keys))
        if plan:
            costs = self._neighbourhood.costs
            hedge_after_s = max(costs.hedge_after_s(node, len(keys)) for node, keys in plan.items())
            await self.arrive(min(self._deadline, self._now() + hedge_after_s))

    async def _get(self, node: NodeId, keys: Iterable[bytes]) -> None:
        """Fetch `keys` from `node`, and record each as found or as a miss on that node."""
        response = await self._neighbourhood.get_many(node, list(keys), self._deadline - self._now())
        for packed, payload in response.items():
            if payload is None or not self._wants(payload):
                self._denied.add((node, packed))
            else:
                found = FoundFeatures(payload, Source.PEER, self._neighbourhood.peers.name(node))
                self.found.setdefault(self._keys[packed], found)
