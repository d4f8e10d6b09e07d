"""Copies keys to their new holders when members change: in the background, slowly, the most valuable first.

Once a new ring counts (`members/ring.py`), each node goes through its keys by worth, and copies each one to its
new holders (`members/ring.py`) that lack it. If the members change meanwhile, the node begins again from the last ring
that it finished with; it does not send a key again that a holder already has.

It also brings holders the copies that they could not take earlier (`Owed` in `copies.py`).

A restarted member counts as new, since it has lost its memory. After its own start, a node copies the keys on its disk
to all holders that are not known to have them.

Until a key has reached its new holders, requests find it on the former ones. These keep it until it is evicted, and
nodes ask them too for as long as any node may still be moving keys (`RingHistory.former_holders`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from ..members.ring import takers

if TYPE_CHECKING:
    from ...common.stats import Stats
    from ...protocol.payload import Payload
    from ..members.ring import NodeId, Ring
    from ..members.ring_history import Change
    from ..peers.peer_selector import Neighbourhood
    from ..store.tiers import Tiers
    from .copies import Copies

# A fifth of a busy Wi-Fi: a node of 10 GB that joins seven others gets its share in 20 minutes.
BYTES_PER_S = 2_000_000
# Keys to check at a time: after 5 ms, requests get their turn.
BATCH_KEYS = 128
PAUSE_S = 0.05
ASK_TIMEOUT_S = 2.0
OWED_EVERY_S = 10.0  # a slow or stopped holder may have recovered by then
PUT_TIMEOUT_S = 5.0

_log = logging.getLogger(__name__)


class Moving:
    """Copies one node's features to the holders that should have them."""

    def __init__(
        self,
        neighbourhood: Neighbourhood,
        *,
        store: Tiers,
        copies: Copies,
        stats: Stats,
        now: Callable[[], float],
    ) -> None:
        self._me = neighbourhood.me
        self._rings = neighbourhood.rings
        self._neighbourhood = neighbourhood
        self._store = store
        self._owed = copies.owed
        self._owed_at = now()
        self._stats = stats
        self._now = now
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False

    @property
    def is_done(self) -> bool:
        """Whether every holder on the latest ring that this node has seen got its copies from here."""
        return self._rings.is_settled and not len(self._owed)

    def tick(self) -> None:
        """Start moving keys if members have changed or copies are owed; called each second."""
        self._rings.look()
        if self._task is not None or self._is_closed:
            return
        if self._rings.is_settled:
            if len(self._owed) and self._now() - self._owed_at >= OWED_EVERY_S:
                self._owed_at = self._now()
                self._task = asyncio.ensure_future(self._pay())
        elif (change := self._rings.due()) is not None:
            self._task = asyncio.ensure_future(self._move(change))

    async def _move(self, change: Change) -> None:
        moved, is_complete = self._stats.moved, True
        try:
            keys = self._store.by_worth()
            for at in range(0, len(keys), BATCH_KEYS):
                if not self._rings.is_current(change):
                    return
                is_complete &= await self._bring(keys[at : at + BATCH_KEYS], change.before, change.after)
                await asyncio.sleep(PAUSE_S)
            if self._rings.is_current(change):
                if is_complete:
                    self._rings.finish(change)
                else:
                    self._rings.retry()
        finally:
            self._task = None
            if self._stats.moved != moved:
                _log.info("brought %d features to their new holders", self._stats.moved - moved)

    async def _pay(self) -> None:
        """Bring holders the copies that they could not take earlier."""
        near = self._neighbourhood
        try:
            for node, key in self._owed.take():
                # By the settled ring, not the present one: a holder that is briefly taken for dead does not count as
                # new when it returns, so it gets this copy only from here.
                holders = self._rings.placed_holders(key)
                if node not in holders:
                    self._owed.settled(node, key)
                elif near.may_ask(node):
                    if key in (await near.has(node, [key], ASK_TIMEOUT_S) or ()):
                        self._owed.settled(node, key)
                        continue
                    payload, is_known = await self._kept(key, [it for it in holders if it != node])
                    if payload is not None:
                        is_known = await near.put(node, payload, 0.0, PUT_TIMEOUT_S)
                        await asyncio.sleep(payload.nbytes / BYTES_PER_S)
                    if is_known:
                        self._owed.settled(node, key)
        finally:
            self._task = None

    async def _kept(self, key: bytes, holders: Sequence[NodeId]) -> tuple[Payload | None, bool]:
        """`key` from here or from one of its `holders`, since another put may have removed the copy here.

        The second value is False when a holder did not answer: it may still have the features.
        """
        near, is_known = self._neighbourhood, True
        payload = await self._store.read(key)
        for node in holders:
            if payload is None and node != self._me:
                reply = await near.get(node, key, ASK_TIMEOUT_S) if near.may_ask(node) else None
                payload, is_known = (None, False) if reply is None else (reply.payload, is_known)
        return payload, is_known

    async def _bring(self, keys: list[bytes], before: Ring, after: Ring) -> bool:
        """Copy `keys` to their new holders; False when one of those could not be asked."""
        near = self._neighbourhood
        plan: dict[NodeId, list[bytes]] = {}
        for key in keys:
            for node in self._takers(key, before, after):
                plan.setdefault(node, []).append(key)
        wanted: dict[bytes, list[NodeId]] = {}
        is_complete = True
        for node, theirs in plan.items():
            if not near.may_ask(node):
                is_complete = False
                continue
            held = await near.has(node, theirs, ASK_TIMEOUT_S) or set()
            for key in theirs:
                if key not in held:
                    wanted.setdefault(key, []).append(node)
        for key in [key for key in keys if key in wanted]:
            payload = await self._store.read(key)
            if payload is None:  # evicted meanwhile
                continue
            for node in wanted[key]:
                if await near.put(node, payload, 0.0, PUT_TIMEOUT_S):
                    self._stats.moved += 1
                else:
                    self._owed.add(node, key)
                await asyncio.sleep(payload.nbytes / BYTES_PER_S)
        return is_complete

    def _takers(self, key: bytes, before: Ring, after: Ring) -> list[NodeId]:
        believed = self._neighbourhood.peers.believed
        if before.nodes:
            return takers(key, self._me, before, after, believed)
        # This node has just started, and the others may count on it to copy this key.
        return [node for node in after.holders(key) if node != self._me and node not in believed(key)]

    async def close(self) -> None:
        """Stop moving keys."""
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
