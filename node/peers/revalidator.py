"""Finds stale entries by comparing stamps with peers, after tombstones have been discarded.

Another cluster may have written the same keys, or a coordinator may have crashed halfway through a batch.
This node asks each member for the stamps of its own keys, and restores a tombstone wherever one is higher.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from ...common.tasks import TaskSet
from ...protocol import messages
from ..ordering.stamps import UNKNOWN_WRITER

if TYPE_CHECKING:
    from ..discovery.connection_pool import ConnectionPool
    from ..discovery.membership import Membership
    from ..discovery.node_id import NodeId
    from ..ordering.lineage import Lineage
    from ..ordering.stamp_table import Tombstone
    from ..tiers.tiered_store import TieredStore

TIMEOUT_S = 2.0


class Revalidator:
    """Compares this node's stamps with those of the members, one member at a time."""

    def __init__(
        self,
        connections: ConnectionPool,
        membership: Membership,
        store: TieredStore,
        lineage: Lineage,
        merge: Callable[[list[Tombstone]], None],
    ) -> None:
        self._connections = connections
        self._membership = membership
        self._store = store
        self._merge = merge
        self._lineage = lineage
        self._is_scheduled = lineage.needs_revalidation  # The previous process may not have finished.
        self._pending: list[NodeId] = []
        self._tasks: TaskSet[None] = TaskSet()

    def schedule(self) -> None:
        """Check with every member, starting at the next tick."""
        self._is_scheduled = self._lineage.needs_revalidation = True

    def tick(self) -> None:
        """Start or resume the checks. Call this every second."""
        if self._tasks or not self._store.disk_gate.is_readable:
            return
        if self._is_scheduled:
            self._is_scheduled, self._pending = False, list(self._membership.in_ring_ids)
        if not self._pending:
            self._lineage.needs_revalidation = False
        elif any(map(self._membership.is_alive, self._pending)):
            self._tasks.start(self._check_pending())

    async def close(self) -> None:
        await self._tasks.close()

    async def _check_pending(self) -> None:
        """Check with the pending members. One that is away stays pending until it returns."""
        for node in list(self._pending):
            if self._membership.is_alive(node) and await self._check(node):
                self._pending.remove(node)

    async def _check(self, node: NodeId) -> bool:
        """Compare all local entries with those of `node`, and return False if it stops responding."""
        for batch in self._store.scan_keys():
            for start in range(0, len(batch), messages.KEYS_MAX):
                keys = batch[start : start + messages.KEYS_MAX]
                if (connection := await self._connections.connect(node, TIMEOUT_S)) is None:
                    return False
                response = await connection.request(messages.GetStamps(keys), TIMEOUT_S)
                if response is None or not isinstance(response.response, messages.Stamps):
                    return False
                stamps = zip(keys, response.response.stamps, strict=False)
                self._merge([(key, stamp, UNKNOWN_WRITER) for key, stamp in stamps if self._is_older(key, stamp)])
            await asyncio.sleep(0)
        return True

    def _is_older(self, key: bytes, stamp: int) -> bool:
        return (entry_version := self._store.entry_version_of(key)) is not None and entry_version.stamp < stamp
