"""Copies new features to their owner and its replica, or to the next nodes on the ring when those cannot take them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from itertools import islice
from typing import TYPE_CHECKING

from ...common.tasks import Tasks

if TYPE_CHECKING:
    from ...protocol.messages import Applied
    from ...protocol.payload import Payload
    from ..members.ring import NodeId
    from ..peers.peer_selector import Neighbourhood

# When a holder takes longer to store a copy, the next node on the ring gets it instead.
PUT_TIMEOUT_S = 0.5
# Payloads that are still being copied after their answer; 10 MB of the usual kind. Beyond, a payload gets no copies.
BEHIND_MAX = 64
OWED_MAX = 1024  # beyond, the oldest is forgotten, and its key has one copy too few
TRIES_MAX = 8


class Copies:
    """Copies payloads to other nodes."""

    def __init__(self, neighbourhood: Neighbourhood, now: Callable[[], float]) -> None:
        self.owed = Owed()
        """The copies that their holders could not take yet."""
        self._neighbourhood = neighbourhood
        self._now = now
        self._behind: Tasks[dict[NodeId, Applied]] = Tasks()

    async def leave(self, payload: Payload, started: float, previous: int | None = None) -> dict[NodeId, Applied]:
        """Copy `payload` to as many nodes as the ring requires, and return the responses by node.

        Args:
            started: When its encode started.
            previous: For a put, the coordinator's previous stamp. The replicas then record the put's tombstone.
        """
        ring, me = self._neighbourhood.rings.ring(), self._neighbourhood.me
        wanted = ring.copies - (me in ring.holders(payload.key.packed))
        walk = ring.walk(payload.key.packed)  # lazy: usually only the first few nodes are needed
        candidates = (node for node in walk if node != me and self._neighbourhood.may_ask(node))
        took: list[NodeId] = []
        responses: dict[NodeId, Applied] = {}
        while len(took) < wanted and (batch := list(islice(candidates, wanted - len(took)))):
            age_s = self._now() - started
            puts = [self._neighbourhood.replicate(node, payload, age_s, PUT_TIMEOUT_S, previous) for node in batch]
            results = zip(batch, await asyncio.gather(*puts), strict=True)
            responses |= {node: response for node, response in results if response is not None}
            took = [node for node, response in responses.items() if response.count]
            if any(response.stamp > payload.knows for response in responses.values()):
                break  # The payload has been superseded, so other nodes would refuse it too.
        self._owe(payload.key.packed, took)
        return responses

    def took_in(self, payload: Payload) -> None:
        """A peer has copied `payload` here: note the holders that may still lack it.

        The peer notes them too, but may not live to serve them. This concerns copies that are here in place of a
        holder's, and those that arrive while members change.
        """
        key, near = payload.key.packed, self._neighbourhood
        holders, before = near.rings.ring().holders(key), near.rings.unsettled_holders(key)
        if near.me not in holders or (before and set(before) != set(holders)):
            self._owe(key, ())

    def _owe(self, key: bytes, took: Sequence[NodeId]) -> None:
        near = self._neighbourhood
        # Include holders on the previous ring: one that returns before any key has moved would otherwise miss this one.
        for node in dict.fromkeys((*near.holders(key), *near.rings.unsettled_holders(key))):
            if node != near.me and node not in took:
                self.owed.add(node, key)

    async def leave_soon(self, payload: Payload, started: float, wait_s: float) -> None:
        """Like `leave`, but returns after `wait_s`; copying continues."""
        if len(self._behind) >= BEHIND_MAX:
            return
        await asyncio.wait({self._behind.start(self.leave(payload, started))}, timeout=wait_s)

    async def close(self) -> None:
        """Cancel the copying under way."""
        await self._behind.close()


class Owed:
    """The copies that a holder could not take, to bring later. Pure.

    When a holder is slow or stopped, the next node on the ring gets its copy. This is Dynamo's hinted handoff (DeCandia
    et al., SOSP 2007, section 4.6). Both the node that made the features and the one that took the copy keep the hint,
    since the first may not live to deliver it. Until then, the directory finds the copy where it is.
    """

    def __init__(self) -> None:
        self._tries: dict[tuple[NodeId, bytes], int] = {}

    def __len__(self) -> int:
        return len(self._tries)

    def add(self, node: NodeId, key: bytes) -> None:
        """Note that `node` should have `key` but could not take it."""
        if (node, key) not in self._tries and len(self._tries) >= OWED_MAX:
            del self._tries[next(iter(self._tries))]
        self._tries.setdefault((node, key), 0)

    def take(self) -> list[tuple[NodeId, bytes]]:
        """All copies to bring now. Each is returned again until it is `settled`, `TRIES_MAX` times at most."""
        due = list(self._tries)
        self._tries = {owed: tries + 1 for owed, tries in self._tries.items() if tries + 1 < TRIES_MAX}
        return due

    def settled(self, node: NodeId, key: bytes) -> None:
        """`node` has `key` now, or need not have it any more."""
        self._tries.pop((node, key), None)
