"""Keeps the directory's replicas of the peers' key lists up to date.

Versions and up to 160 changes are piggybacked on the failure detector's probes and acks (`prober.py`), so they cost no
extra messages. A node probes every peer once per round, in random order, and a round takes one second per peer. Without
packet loss, a change therefore reaches a peer in half a round on average and in two rounds at most. Larger updates are
fetched over TCP.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from ...protocol import datagrams, messages
from ...protocol.errors import RemoteProtocolError
from .directory import FOLLOWED_MAX, Directory

if TYPE_CHECKING:
    from collections.abc import Sequence

    from .links import Links
    from .membership import Membership
    from .ring import NodeId


# A starting node fetches 0.1 MB from each peer. Two fetches run concurrently so that one slow link cannot block the
# rest.
FETCHES_MAX = 2
FETCH_TIMEOUT_S = 5.0
# Lookups must query every peer whose key list is unknown, so those peers are probed out of turn. With 300 members, a
# node then has its 64 lists after 8 s instead of five minutes.
ASKED_AT_ONCE = 8
ASKED_MAX = 3


class Following:
    """Applies piggybacked key list updates, and fetches a list over TCP when they are not enough."""

    def __init__(self, directory: Directory, membership: Membership, links: Links) -> None:
        self.directory = directory
        self._membership = membership
        self._links = links
        self._fetching: dict[NodeId, asyncio.Task[None]] = {}
        self._to_fetch: dict[NodeId, None] = {}  # Used as an ordered set.
        self._wanted: list[NodeId] = []  # The peers whose lists this node tracks.
        self._wanted_at = -1
        self._unlisted: list[NodeId] = []
        self._unlisted_at = (-1, -1)
        self._asked: dict[NodeId, int] = {}  # The number of extra probes sent to each peer in `_unsynced`.

    def unlisted(self) -> Sequence[NodeId]:
        """Return the tracked peers whose key lists have not been received yet."""
        versions = self._membership.version, self.directory.changes
        if versions != self._unlisted_at:
            size, directory = self._membership.size, self.directory
            if self._wanted_at != versions[0]:
                members = self._membership.in_ring_ids
                self._wanted = sorted(node for node in members if directory.is_followed(node, size))
                self._wanted_at = versions[0]
            # Check again, because the directory may have run out of space for some of them.
            tracked = self._wanted
            self._unlisted = [node for node in tracked if not directory.has(node) and directory.is_followed(node, size)]
            self._asked = {node: self._asked[node] for node in self._unlisted if node in self._asked}
            self._unlisted_at = versions
        return self._unlisted

    def to_ask(self) -> list[NodeId]:
        """Return the next batch of unsynced peers to probe, and count an attempt for each.

        A peer's ack either contains its key list or shows that the list must be fetched.
        """
        if not self.unlisted():
            return []
        targets = [
            node for node in self._unlisted if self._asked.get(node, 0) < ASKED_MAX and not self._is_fetched(node)
        ]
        targets.sort(key=lambda node: self._asked.get(node, 0))
        for node in targets[:ASKED_AT_ONCE]:
            self._asked[node] = self._asked.get(node, 0) + 1
        return targets[:ASKED_AT_ONCE]

    def news_for(self, node: NodeId) -> datagrams.ListNews:
        """Return the key list update to piggyback on a datagram to `node`."""
        return self.directory.news_for(node, self._membership.size)

    def heard(self, node: NodeId, news: datagrams.ListNews, *, is_answer: bool) -> None:
        """Apply a piggybacked update from `node`, and fetch its key list if the replica is still out of date.

        Raises `RemoteProtocolError` if the update is malformed.
        """
        member = self._membership.get(node)
        if member is None or not member.is_in_ring:
            return
        # An ack contains all missing changes unless they do not fit. So does a probe, except after a lost datagram,
        # when the sender overestimates this node's version. Its delta then does not apply, and this node's ack corrects
        # the sender.
        is_complete = is_answer or (news.changes is None and self.directory.has(node) != 0)
        is_behind = self.directory.heard(member.id, news, self._membership.size)  # member.id is interned.
        if is_behind and is_complete:
            self._ask(member.id)

    def called(self, node: NodeId) -> None:
        """Fetch the key list of `node` over TCP, because it responded to a TCP ping but not to datagrams."""
        member = self._membership.get(node)
        if member is not None and member.is_in_ring and self.directory.is_followed(node, self._membership.size):
            self._ask(node)

    def _ask(self, node: NodeId) -> None:
        """Queue a fetch of the key list of `node`, unless one is pending or the queue is full."""
        if not self._is_fetched(node) and len(self._to_fetch) < FOLLOWED_MAX:
            self._to_fetch[node] = None
            self._fetch_next()

    def _is_fetched(self, node: NodeId) -> bool:
        return node in self._fetching or node in self._to_fetch

    def _fetch_next(self) -> None:
        """Start queued fetches until `FETCHES_MAX` are in flight."""
        while self._to_fetch and len(self._fetching) < FETCHES_MAX:
            node = next(iter(self._to_fetch))
            del self._to_fetch[node]
            self._fetching[node] = asyncio.ensure_future(self._fetch(node))

    async def _fetch(self, node: NodeId) -> None:
        """Fetch and apply the key list of `node`, then start the next queued fetch."""
        try:
            link = await self._links.to(node, FETCH_TIMEOUT_S)
            if link is None:
                return
            response = await link.ask(messages.GetKeys(self.directory.has(node)), FETCH_TIMEOUT_S)
            if response is None or not isinstance(response.answer, messages.Keys):
                return
            try:
                self.directory.take(node, response.answer, response.blob)
            except RemoteProtocolError as error:
                self._links.offended(link, error)
        finally:
            del self._fetching[node]
            self._fetch_next()

    async def close(self) -> None:
        """Cancel all queued and running fetches."""
        self._to_fetch.clear()
        fetching = list(self._fetching.values())
        for task in fetching:
            task.cancel()
        await asyncio.gather(*fetching, return_exceptions=True)
