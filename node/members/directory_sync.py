"""Keeps this node's copies of the other members' directories current."""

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


# A node that starts fetches 0.1 MB from each other member: two at a time, so that one slow link does not block all.
FETCHES_MAX = 2
FETCH_TIMEOUT_S = 5.0
# Each request must ask the members whose key lists are unknown. So this node probes them out of turn, `ASKED_AT_ONCE`
# at a time and up to `ASKED_MAX` times each: it then knows 64 lists of 300 members after 8 s and not five minutes.
ASKED_AT_ONCE = 8
ASKED_MAX = 3


class Following:
    """Updates the directory when others say that their lists have changed: by news in datagrams, or else over TCP."""

    def __init__(self, directory: Directory, membership: Membership, links: Links) -> None:
        self.directory = directory
        self._membership = membership
        self._links = links
        self._fetching: dict[NodeId, asyncio.Task[None]] = {}
        self._to_fetch: dict[NodeId, None] = {}  # a queue
        self._wanted: list[NodeId] = []  # the members whose lists this node follows
        self._wanted_at = -1
        self._unlisted: list[NodeId] = []
        self._unlisted_at = (-1, -1)
        self._asked: dict[NodeId, int] = {}  # how often each of `_unlisted` was probed

    def unlisted(self) -> Sequence[NodeId]:
        """The members that this node follows but whose lists it does not have yet."""
        at = self._membership.version, self.directory.changes
        if at != self._unlisted_at:
            size, directory = self._membership.size, self.directory
            if self._wanted_at != at[0]:
                members = self._membership.in_ring_ids
                self._wanted = sorted(node for node in members if directory.is_followed(node, size))
                self._wanted_at = at[0]
            # Checked again, since there may be no more room for some.
            wanted = self._wanted
            self._unlisted = [node for node in wanted if not directory.has(node) and directory.is_followed(node, size)]
            self._asked = {node: self._asked[node] for node in self._unlisted if node in self._asked}
            self._unlisted_at = at
        return self._unlisted

    def to_ask(self) -> list[NodeId]:
        """Some of `unlisted` to probe now: their answers contain their lists, or show that those must be fetched."""
        if not self.unlisted():
            return []
        wanted = [
            node for node in self._unlisted if self._asked.get(node, 0) < ASKED_MAX and not self._is_fetched(node)
        ]
        wanted.sort(key=lambda node: self._asked.get(node, 0))
        for node in wanted[:ASKED_AT_ONCE]:
            self._asked[node] = self._asked.get(node, 0) + 1
        return wanted[:ASKED_AT_ONCE]

    def news_for(self, node: NodeId) -> datagrams.ListNews:
        """The news of key lists to send with a datagram to `node`."""
        return self.directory.news_for(node, self._membership.size)

    def heard(self, node: NodeId, news: datagrams.ListNews, *, is_answer: bool) -> None:
        """Take in the news of key lists that came with a datagram from `node`. RemoteProtocolError for nonsense."""
        member = self._membership.get(node)
        if member is None or not member.is_in_ring:
            return
        # Fetch the list if our copy is still not current. An answer contains all that we lack, unless that is too much.
        # So does a probe, unless its sender wrongly believes after a lost datagram that we have more: then its changes
        # do not apply, and our answer corrects it.
        is_complete = is_answer or (news.changes is None and self.directory.has(node) != 0)
        is_behind = self.directory.heard(member.id, news, self._membership.size)  # member.id: the interned string
        if is_behind and is_complete:
            self._ask(member.id)

    def called(self, node: NodeId) -> None:
        """`node` has answered over TCP but not by datagram: fetch its list over TCP too."""
        member = self._membership.get(node)
        if member is not None and member.is_in_ring and self.directory.is_followed(node, self._membership.size):
            self._ask(node)

    def _ask(self, node: NodeId) -> None:
        if not self._is_fetched(node) and len(self._to_fetch) < FOLLOWED_MAX:
            self._to_fetch[node] = None
            self._fetch_next()

    def _is_fetched(self, node: NodeId) -> bool:
        return node in self._fetching or node in self._to_fetch

    def _fetch_next(self) -> None:
        while self._to_fetch and len(self._fetching) < FETCHES_MAX:
            node = next(iter(self._to_fetch))
            del self._to_fetch[node]
            self._fetching[node] = asyncio.ensure_future(self._fetch(node))

    async def _fetch(self, node: NodeId) -> None:
        try:
            link = await self._links.to(node, FETCH_TIMEOUT_S)
            if link is None:
                return
            answered = await link.ask(messages.GetKeys(self.directory.has(node)), FETCH_TIMEOUT_S)
            if answered is None or not isinstance(answered.answer, messages.Keys):
                return
            try:
                self.directory.take(node, answered.answer, answered.blob)
            except RemoteProtocolError as error:
                self._links.offended(link, error)
        finally:
            del self._fetching[node]
            self._fetch_next()

    async def close(self) -> None:
        """Stop fetching."""
        self._to_fetch.clear()
        fetching = list(self._fetching.values())
        for task in fetching:
            task.cancel()
        await asyncio.gather(*fetching, return_exceptions=True)
