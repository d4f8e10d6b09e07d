"""Finds stale entries by comparing stamps with peers, after tombstones have been discarded.

Another cluster may have written the same keys, or a coordinator may have crashed halfway through a batch.
This node asks each member for the stamps of its own keys, and restores a tombstone wherever one is higher.

That includes members which enter the ring later, because the one with the newer values may not be in it yet:

1. A device returns from another site, where it has replaced a value whose tombstone is discarded.
2. Its summary starts a revalidation here, before its membership is confirmed or just before it leaves again.
3. No later summary starts another. If this node asked only the current ring, it would keep the old value.

See `test_members_revalidate_with_a_device_that_was_outside_the_ring`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from ...common.bounded_dict import BoundedDict
from ...common.tasks import TaskSet
from ...protocol import messages
from ..discovery.membership import MEMBERS_MAX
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
        # The members that the latest revalidation has covered, or None before the first.
        self._checked: BoundedDict[NodeId, bool] | None = None
        self._tasks: TaskSet[None] = TaskSet()

    def schedule(self) -> None:
        """Check with every present and future member, starting at the next tick."""
        self._is_scheduled = self._lineage.needs_revalidation = True

    def tick(self) -> None:
        """Start or resume the checks. Call this every second."""
        if self._tasks or not self._store.disk_gate.is_readable:
            return
        if self._is_scheduled:
            self._is_scheduled = False
            self._checked = BoundedDict(MEMBERS_MAX)
        checked = self._checked
        if checked is None:
            return
        pending = [node for node in self._membership.in_ring_ids if node not in checked]
        if any(map(self._membership.is_alive, pending)):
            self._tasks.start(self._check_pending(pending, checked))
        elif checked and self._lineage.needs_revalidation:  # A restart must not forget a member that is away.
            self._lineage.needs_revalidation = any(member.id not in checked for member in self._membership.all())

    async def close(self) -> None:
        await self._tasks.close()

    async def _check_pending(self, pending: list[NodeId], checked: BoundedDict[NodeId, bool]) -> None:
        """Check with the pending members. One that is away stays pending until it returns."""
        for node in pending:
            if self._membership.is_alive(node) and await self._check(node):
                checked[node] = True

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
