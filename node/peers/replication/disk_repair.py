"""Restores the replicas that a failing disk has refused, once it works again.

Their senders saw them accepted into memory and kept no hints. This node knows only fingerprints of what it lacks, so it
asks each member for a rebalancing pass, as if it had restarted.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ...discovery.node_id import NodeId
    from ...tiers.tiered_store import TieredStore
    from ..peer_client import PeerClient
    from .surplus import SurplusEvictor

REQUEST_TIMEOUT_S = 2.0


class DiskRepair:
    """Notices the recovery of a disk, and has its missing replicas written."""

    def __init__(self, store: TieredStore, peers: PeerClient, surplus: SurplusEvictor) -> None:
        self._store = store
        self._peers = peers
        self._surplus = surplus
        self._has_failed = False
        self._unasked: list[NodeId] = []

    def poll(self) -> bool:
        """Sample the disk, and return whether `run` has work. Call this every second."""
        if self._store.disk is not None and self._store.disk.tier.last_error is not None:
            self._has_failed = True
            return False
        return self._store.disk_gate.is_readable and (self._has_failed or bool(self._unasked))

    async def run(self) -> None:
        """Save what only memory has, and ask the members for the rest. Those that do not respond are asked again."""
        if self._has_failed:
            self._has_failed = False
            self._unasked = list(self._peers.peer_ids())
            await self._surplus.save_replicas()
        members = set(self._peers.peer_ids())
        self._unasked = [node for node in self._unasked if node in members]
        for node in filter(self._peers.is_healthy, self._unasked.copy()):
            if await self._peers.request_repair(node, REQUEST_TIMEOUT_S):
                self._unasked.remove(node)
