"""Fetches many keys from other nodes: asks every holder once for all that it should have, all at the same time.

When a holder is late, the next one is asked for the same keys too. A key counts as missing only when all nodes that may
have it have answered (`found.py`).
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
    """Looks for many keys on other nodes."""

    def __init__(self, neighbourhood: Neighbourhood, *, wants: Callable[..., bool], now: Callable[[], float]) -> None:
        """`wants(payload, min_fidelity=…)`: whether a payload may be the answer."""
        self._neighbourhood = neighbourhood
        self._wants = wants
        self._now = now

    async def find(
        self, keys: Sequence[FeatureKey], deadline: float, min_fidelity: float = -1.0
    ) -> tuple[dict[FeatureKey, FoundFeatures], dict[FeatureKey, Unanswered]]:
        """Those of `keys` that another node has with at least `min_fidelity`; of the others, why some may exist."""
        wants = partial(self._wants, min_fidelity=min_fidelity)
        search = _Search(self._neighbourhood, keys, wants, deadline, self._now)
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
        """The missing keys that some nodes may have that have not answered."""
        near, unanswered = self._neighbourhood, {}
        for key in self._missing():
            if nodes := [node for node in near.may_have(key) if (node, key) not in self._denied]:
                unanswered[self._keys[key]] = silent(list(map(near.peers.name, nodes)))
        return unanswered

    async def ask_holders(self) -> None:
        """Ask the cheapest holder of each key, then the next holder of each key that is still missing, and so on."""
        near = self._neighbourhood
        await self._ask_by_rank({key: near.by_cost(near.holders(key)) for key in self._keys})

    async def ask_believed(self) -> None:
        """Ask the other members that say that they hold a missing key, the cheapest first."""
        near = self._neighbourhood
        await self._ask_by_rank({key: near.by_cost(near.believed(key)) for key in self._missing()})

    async def _ask_by_rank(self, nodes: dict[bytes, list[NodeId]]) -> None:
        for rank in range(max(map(len, nodes.values()), default=0)):
            plan: dict[NodeId, list[bytes]] = {}
            for key in self._missing():
                if rank < len(nodes.get(key, ())):
                    plan.setdefault(nodes[key][rank], []).append(key)
            await self._fetch(plan)

    async def ask_unlisted(self) -> None:
        """Ask the members whose key lists are unknown which missing keys they have, and fetch those."""
        missing = self._missing()
        others: list[NodeId] = []
        while missing and (some := self._neighbourhood.unlisted(without=others)):
            others += some
        unasked = set(missing)

        async def has(node: NodeId) -> None:
            held = await self._neighbourhood.has(node, missing, self._deadline - self._now())
            if held is None:
                return
            self._denied.update((node, key) for key in missing if key not in held)
            wanted = [key for key in missing if key in held and key in unasked]
            unasked.difference_update(wanted)  # fetch each key from the first node that confirms it
            if wanted:
                await self._get(node, wanted)

        for node in others:
            self._asking.start(has(node))

    async def arrive(self, until: float) -> None:
        """Wait for answers until all have come, nothing is missing, or it is `until`."""
        while self._asking and len(self.found) < len(self._keys) and (left_s := until - self._now()) > 0:
            done, _ = await asyncio.wait(tuple(self._asking), timeout=left_s, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()

    def cancel(self) -> None:
        """Cancel the questions under way."""
        self._asking.cancel()

    def _missing(self) -> list[bytes]:
        return [packed for packed, key in self._keys.items() if key not in self.found]

    async def _fetch(self, plan: dict[NodeId, list[bytes]]) -> None:
        """Ask every node of `plan` for its keys, and wait as long as all of them should take."""
        for node, keys in plan.items():
            self._asking.start(self._get(node, keys))
        if plan:
            costs = self._neighbourhood.costs
            usual_s = max(costs.hedge_after_s(node, len(keys)) for node, keys in plan.items())
            await self.arrive(min(self._deadline, self._now() + usual_s))

    async def _get(self, node: NodeId, keys: Iterable[bytes]) -> None:
        answer = await self._neighbourhood.get_many(node, list(keys), self._deadline - self._now())
        for packed, payload in answer.items():
            if payload is None or not self._wants(payload):
                self._denied.add((node, packed))
            else:
                found = FoundFeatures(payload, Source.PEER, self._neighbourhood.peers.name(node))
                self.found.setdefault(self._keys[packed], found)
