"""Keeps the directory's replicas of the peers' key lists up to date.

Versions and up to 160 changes are piggybacked on the failure detector's probes and acks (`prober.py`), so they cost no
extra messages. A node probes every peer once per round, in random order, and a round takes one second per peer. Without
packet loss, a change therefore reaches a peer in half a round on average and in two rounds at most. Larger updates are
fetched over TCP.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from ...common.tasks import spawn
from ...protocol import datagrams, messages
from ...protocol.errors import RemoteProtocolError
from .directory import TRACKED_MAX, Directory

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ..discovery.connection_pool import ConnectionPool
    from ..discovery.membership import Membership
    from ..discovery.node_id import NodeId


# A starting node fetches the list of each peer. Two fetches run concurrently so that one slow link cannot block the
# rest.
FETCHES_MAX = 2
FETCH_TIMEOUT_S = 5.0
# Lookups must query every peer whose key list is unknown, so those peers are probed out of turn. With 300 members, a
# node then has its 64 lists after 8 s instead of five minutes.
PROBE_BATCH_SIZE = 8
PROBE_ATTEMPTS_MAX = 3


class DirectorySync:
    """Applies piggybacked key list updates, and fetches a list over TCP when they are not enough."""

    def __init__(self, directory: Directory, membership: Membership, connections: ConnectionPool) -> None:
        self.directory = directory
        self._membership = membership
        self._connections = connections
        self._fetching: dict[NodeId, asyncio.Task[None]] = {}
        self._fetch_queue: dict[NodeId, None] = {}  # Used as an ordered set.
        self._tracked: list[NodeId] = []  # The peers whose lists this node tracks.
        self._tracked_version = -1
        self._unsynced: list[NodeId] = []
        self._unsynced_or_partial: list[NodeId] = []
        self._unsynced_versions = (-1, -1)
        self._probe_attempts: dict[NodeId, int] = {}  # The number of extra probes sent to each peer in `_unsynced`.

    def unsynced_peers(self) -> Sequence[NodeId]:
        """Return the peers that may store any key, because their lists are partial or have not been received yet."""
        versions = self._membership.version, self.directory.changes
        if versions != self._unsynced_versions:
            size, directory = self._membership.size, self.directory
            if self._tracked_version != versions[0]:
                members = self._membership.in_ring_ids
                self._tracked = sorted(node for node in members if directory.is_tracked(node, size))
                self._tracked_version = versions[0]
            # Check again, because the directory may have run out of space for some of them.
            tracked = self._tracked
            self._unsynced = [
                node for node in tracked if not directory.version_of(node) and directory.is_tracked(node, size)
            ]
            self._probe_attempts = {
                node: self._probe_attempts[node] for node in self._unsynced if node in self._probe_attempts
            }
            self._unsynced_or_partial = self._unsynced + directory.partial_peers()
            self._unsynced_versions = versions
        return self._unsynced_or_partial

    def take_probe_targets(self) -> list[NodeId]:
        """Return the next batch of unsynced peers to probe, and count an attempt for each.

        A peer's ack either contains its key list or shows that the list must be fetched.
        """
        if not self.unsynced_peers():
            return []
        targets = [
            node
            for node in self._unsynced
            if self._probe_attempts.get(node, 0) < PROBE_ATTEMPTS_MAX and not self._is_fetch_pending(node)
        ]
        targets.sort(key=lambda node: self._probe_attempts.get(node, 0))
        for node in targets[:PROBE_BATCH_SIZE]:
            self._probe_attempts[node] = self._probe_attempts.get(node, 0) + 1
        return targets[:PROBE_BATCH_SIZE]

    def build_update(self, node: NodeId) -> datagrams.DirectoryUpdate:
        """Return the key list update to piggyback on a datagram to `node`."""
        return self.directory.build_update(node, self._membership.size)

    def apply_update(self, node: NodeId, update: datagrams.DirectoryUpdate, *, is_ack: bool) -> None:
        """Apply a piggybacked update from `node`, and fetch its key list if the replica is still out of date.

        Raises `RemoteProtocolError` if the update is malformed.
        """
        member = self._membership.get(node)
        if member is None or not member.is_in_ring:
            return
        # An ack contains all missing changes unless they do not fit. So does a probe, except after a lost datagram,
        # when the sender overestimates this node's version. Its delta then does not apply, and this node's ack corrects
        # the sender.
        is_complete = is_ack or (update.changes is None and self.directory.version_of(node) != 0)
        is_behind = self.directory.apply_update(member.id, update, self._membership.size)  # member.id is interned.
        if is_behind and is_complete:
            self._enqueue_fetch(member.id)

    def handle_tcp_ack(self, node: NodeId) -> None:
        """Fetch the key list of `node` over TCP, because it responded to a TCP ping but not to datagrams."""
        member = self._membership.get(node)
        if member is not None and member.is_in_ring and self.directory.is_tracked(node, self._membership.size):
            self._enqueue_fetch(node)

    async def refresh(self, node: NodeId) -> None:
        """Fetch the changes to the key list of `node` immediately. Do nothing if the list was never fetched."""
        if self.directory.version_of(node):
            await self._request_keys(node)

    def _enqueue_fetch(self, node: NodeId) -> None:
        """Queue a fetch of the key list of `node`, unless one is pending or the queue is full."""
        if not self._is_fetch_pending(node) and len(self._fetch_queue) < TRACKED_MAX:
            self._fetch_queue[node] = None
            self._fetch_next()

    def _is_fetch_pending(self, node: NodeId) -> bool:
        """Return whether a fetch of the key list of `node` is queued or running."""
        return node in self._fetching or node in self._fetch_queue

    def _fetch_next(self) -> None:
        """Start queued fetches until `FETCHES_MAX` are in flight."""
        while self._fetch_queue and len(self._fetching) < FETCHES_MAX:
            node = next(iter(self._fetch_queue))
            del self._fetch_queue[node]
            self._fetching[node] = spawn(self._fetch(node))

    async def _fetch(self, node: NodeId) -> None:
        """Fetch and apply the key list of `node`, then start the next queued fetch."""
        try:
            if await self._connections.connect_in_turn(node, FETCH_TIMEOUT_S) is not None:
                await self._request_keys(node)
        finally:
            del self._fetching[node]
            self._fetch_next()

    async def _request_keys(self, node: NodeId) -> None:
        connection = await self._connections.connect(node, FETCH_TIMEOUT_S)
        if connection is None:
            return
        request = messages.GetKeys(self.directory.version_of(node), messages.HOLDINGS_MAX)
        response = await connection.request(request, FETCH_TIMEOUT_S)
        if response is None or not isinstance(response.response, messages.Keys):
            return
        try:
            self.directory.apply_response(node, response.response, response.blob)
        except RemoteProtocolError as error:
            self._connections.abort_with_error(connection, error)

    async def close(self) -> None:
        """Cancel all queued and running fetches."""
        self._fetch_queue.clear()
        fetching = list(self._fetching.values())
        for task in fetching:
            task.cancel()
        await asyncio.gather(*fetching, return_exceptions=True)
