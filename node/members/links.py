"""Opens connections to members when this node has a question, keeps them while there is room, closes idle ones.

Each node asks through the connections that it dialled and answers on those that others dialled. `meeting.py` dials the
strangers among them.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from typing import TYPE_CHECKING

from ...common.network.link import dial
from ...common.tasks import Tasks, first_of
from ...protocol import messages
from ...protocol.errors import RemoteProtocolError
from ...protocol.readers import understandable

if TYPE_CHECKING:
    from ...common.network.base import Address, Network
    from ...common.network.link import Link
    from ...common.stats import Stats
    from ...protocol.messages import Hello, Message
    from .introduction import Introduction
    from .membership import Member, Membership
    from .ring import NodeId

DIAL_TIMEOUT_S = 2.0
# Where a member may be at several addresses, each is dialled so long after the one before it.
DIAL_GAP_S = 0.1
# Open connections to keep; beyond, the longest unused closes first. 5 KB each; a new one costs a round trip or two, and
# with TLS 2 ms of processor time on each side.
LINKS_MAX = 64
LINK_IDLE_S = 300.0
# A member that could not be dialled counts as unhealthy for so long, unless a connection succeeds earlier.
SHUN_S = 1.0
TOLD_AT_ONCE_MAX = 32  # members to which `tell` sends a message at the same time
# With `patience_s`, `tell` waits at least this long for an answer, and so long if it has to dial first.
TOLD_S_MIN, TOLD_S_DIALLED = 0.05, 0.5
PING_S = 1.0
NO_ANSWER_S = 5.0

_log = logging.getLogger(__name__)


class Links:
    """Every connection that this node dialled."""

    def __init__(
        self,
        *,
        introduction: Introduction,
        network: Network,
        membership: Membership,
        stats: Stats,
        on_met: Callable[[Link], None],
        on_lost: Callable[[NodeId], None],
        on_twin: Callable[[Hello], None],
        receive_into: Callable[[int], memoryview],
    ) -> None:
        """`on_met` is called after every handshake.

        `on_lost` is called when a member's connection breaks, `on_twin` when another node has this node's id.
        """
        self._introduction = introduction
        self._network = network
        self._membership = membership
        self._stats = stats
        self._on_met = on_met
        self._on_lost = on_lost
        self._on_twin = on_twin
        self._receive_into = receive_into
        self._links: dict[NodeId, Link] = {}
        self._used_at: dict[NodeId, float] = {}  # when each open one was last used, the longest unused first
        self._tidied_version = -1  # of the membership; -1 if a connection that leads to no member has opened since
        self._dialling: dict[NodeId, asyncio.Task[Link]] = {}
        self._shunned: dict[NodeId, float] = {}
        self._tasks: Tasks[None] = Tasks()
        self._is_closed = False

    # -- dialling -----------------------------------------------------------------------------------------------

    async def dial(self, address: Address) -> tuple[Link, bool]:
        """A connection to the node at `address`, and whether it is new and stays open. OSError, ValueError."""
        async with asyncio.timeout(DIAL_TIMEOUT_S):
            link = await dial(self._network, self._introduction.hello(), address, self._receive_into)
        return link, self._welcome(link)

    async def to(self, node: NodeId, timeout_s: float) -> Link | None:
        """The connection to `node`, dialled if necessary; None if that takes longer than `timeout_s` or fails."""
        with contextlib.suppress(OSError, TimeoutError, ValueError):
            return await self._connected(node, timeout_s)
        return None

    async def at(self, node: NodeId, address: Address, timeout_s: float) -> Link | None:
        """The connection to `node`, member or not, which should be at `address`."""
        member = self._membership.get(node)
        if node in self._links or (member is not None and member.peer == address):
            return await self.to(node, timeout_s)
        with contextlib.suppress(OSError, TimeoutError, ValueError):
            async with asyncio.timeout(timeout_s):
                await self.dial(address)
        return self._links.get(node)

    async def _connected(self, node: NodeId, timeout_s: float) -> Link | None:
        if (link := self.link(node)) is not None:
            return link
        addresses = self._addresses(node)
        if self._is_closed or not addresses or timeout_s <= 0:
            return None
        task = self._dialling.get(node)
        if task is None:
            ways = [partial(self._dial_member, node, at) for at in addresses]
            task = self._dialling[node] = asyncio.ensure_future(first_of(ways, DIAL_GAP_S))
            task.add_done_callback(lambda done: self._dialled(node, done))
        done, _ = await asyncio.wait([task], timeout=timeout_s)  # not cancelled, since others may wait for it too
        return task.result() if done and not task.cancelled() else None

    def _addresses(self, node: NodeId) -> list[Address]:
        """Where `node` was reached last, and then wherever else it may be; empty if it is no member."""
        member = self._membership.get(node)
        return [member.peer, *member.elsewhere] if member is not None else []

    async def _dial_member(self, node: NodeId, address: Address) -> Link:
        link, is_new = await self.dial(address)
        if link.hello.id != node:
            raise ConnectionError(f"{link.hello.name!r} answers there now")
        return link if is_new else self._links[node]

    def _dialled(self, node: NodeId, task: asyncio.Task[Link]) -> None:
        del self._dialling[node]
        if not task.cancelled() and (error := task.exception()) is not None:
            _log.debug("no connection to %s: %s", node[:8], str(error) or type(error).__name__)
            self._shunned[node] = asyncio.get_running_loop().time() + SHUN_S
            while len(self._shunned) > LINKS_MAX:
                del self._shunned[next(iter(self._shunned))]

    def _welcome(self, link: Link) -> bool:
        """Keep a new connection, unless it leads to this node, to its clone, or where another one leads already."""
        me, hello = self._membership, link.hello
        if hello.id == me.me:
            if hello.boot != me.boot:
                self._on_twin(hello)
            link.protocol.close()
            return False
        held = self._links.get(hello.id)
        if held is not None and held.hello.boot == hello.boot and held.address == link.address:
            link.protocol.close()
            return False
        if held is not None:
            held.protocol.abort("the node has moved" if held.hello.boot == hello.boot else "the node has restarted")
        self._links[hello.id] = link
        self._shunned.pop(hello.id, None)
        self._touch(hello.id)
        self._tasks.start(self._watch(link))
        self._on_met(link)
        if not self._is_of_use(link):
            self._tidied_version = -1
        return True

    # -- the life of one ------------------------------------------------------------------------------------------

    async def _watch(self, link: Link) -> None:
        """Watch `link` until it ends; after a request has timed out, ping it each second until it answers again."""
        loop = asyncio.get_running_loop()
        node = link.hello.id
        try:
            while not link.lost.is_set():
                await link.changed.wait()
                link.changed.clear()
                slow_since = loop.time()
                while link.is_slow and not link.lost.is_set():
                    asked_at = loop.time()
                    if await link.ask(messages.Ping(b"", 0), PING_S) is not None:
                        link.is_slow = False
                    elif asked_at - slow_since > NO_ANSWER_S:
                        # TCP retries less and less often: after a minute's cut, it would take another minute.
                        link.protocol.abort("no answer")
                    with contextlib.suppress(TimeoutError):
                        await asyncio.wait_for(link.lost.wait(), max(0.0, asked_at + PING_S - loop.time()))
        finally:
            link.protocol.close()
            if self._links.get(node) is link:
                del self._links[node]
                del self._used_at[node]
                if not link.was_closed_here and not self._is_closed:
                    self._on_lost(node)

    def _touch(self, node: NodeId) -> None:
        self._used_at.pop(node, None)
        self._used_at[node] = asyncio.get_running_loop().time()

    def tidy(self, now: float) -> None:
        """Close connections to nodes outside the ring, idle ones, and the longest unused beyond `LINKS_MAX`."""
        surplus = len(self._links) - LINKS_MAX
        is_as_before, self._tidied_version = self._tidied_version == self._membership.version, self._membership.version
        closing = []
        for node, used_at in self._used_at.items():
            if is_as_before and surplus <= 0 and now - used_at < LINK_IDLE_S:
                break  # all others were used later
            link = self._links[node]
            if self._is_of_use(link) and (link.is_busy or (now - used_at < LINK_IDLE_S and surplus <= 0)):
                continue
            surplus -= 1
            closing.append(link)
        for link in closing:
            link.was_closed_here = True
            link.protocol.close()

    def follow(self, member: Member) -> None:
        """Drop the connection to where `member` was: it has moved."""
        link = self._links.get(member.id)
        if link is not None and link.address != member.peer:
            link.was_closed_here = True
            link.protocol.abort("the node has moved")

    def keep_to(self, hosts: Collection[str]) -> None:
        """Drop connections from addresses that this device has lost; it has `hosts`. The kernel would go on waiting."""
        for link in tuple(self._links.values()):
            if link.protocol.local_host.partition("%")[0] not in hosts:
                link.protocol.abort("this device has moved")

    def _is_of_use(self, link: Link) -> bool:
        """Whether `link` leads to the present boot of a member in the ring."""
        member = self._membership.get(link.hello.id)
        return member is not None and member.is_in_ring and member.boot == link.hello.boot

    # -- questions to members -----------------------------------------------------------------------------------

    def nodes(self) -> Sequence[NodeId]:
        """The members in the ring, the healthy first."""
        return sorted(self._membership.in_ring_ids, key=lambda node: (not self.is_healthy(node), node))

    def link(self, node: NodeId) -> Link | None:
        """The open connection to `node`, if there is one; this counts as a use."""
        link = self._links.get(node)
        if link is not None:
            self._touch(node)
        return link

    @property
    def open(self) -> int:
        """The number of open connections."""
        return len(self._links)

    def is_healthy(self, node: NodeId) -> bool:
        """Whether `node` is worth waiting for, as far as this node knows."""
        link = self._links.get(node)
        if link is not None:
            return not link.is_slow and self._membership.is_alive(node)
        until = self._shunned.get(node)
        return self._membership.is_alive(node) and (until is None or until <= asyncio.get_running_loop().time())

    async def call(self, node: NodeId, timeout_s: float) -> bytes | bool | None:
        """Ping `node` over TCP: its digest if it answers, False if nothing listens there, None if it is silent.

        An open connection may lead to where the node no longer is: then it is called wherever else it may be, too.
        """
        link = self.link(node)
        if link is None:
            ways = [partial(self._ping, partial(self._connected, node, timeout_s), timeout_s)]
        else:
            others = [at for at in self._addresses(node) if at != link.address]
            ways = [partial(self._ping, partial(self.to, node, timeout_s), timeout_s)]
            ways += [partial(self._ping, partial(self._dial_member, node, at), timeout_s) for at in others]
        try:
            async with asyncio.timeout(timeout_s):
                return await first_of(ways, DIAL_GAP_S)
        except ConnectionRefusedError:
            return False
        except (OSError, ValueError):  # a TimeoutError is an OSError
            return None

    async def _ping(self, dialled: Callable[[], Awaitable[Link | None]], timeout_s: float) -> bytes:
        """The digest of the node to which `dialled` leads; TimeoutError if it does not answer."""
        link = await dialled()
        if link is None or (said := await link.ask(messages.Ping(b"", 0), timeout_s)) is None:
            raise TimeoutError
        return said.answer.digest if isinstance(said.answer, messages.Ack) else b""

    async def tell(
        self,
        message: Message,
        timeout_s: float,
        *,
        open_only: bool = False,
        patience_s: Callable[[NodeId], float] | None = None,
    ) -> None:
        """Send `message` to all members, the healthy first, and wait up to `timeout_s` for each answer.

        With `patience_s`, wait only so long for a healthy member and not at all for others; sending continues.
        """
        nodes = list(self._links) if open_only else self.nodes()
        room = asyncio.Semaphore(TOLD_AT_ONCE_MAX)

        async def tell(node: NodeId) -> None:
            link = await self.to(node, timeout_s)
            if link is not None:
                await link.ask(understandable(message, link.hello), timeout_s)

        async def tell_in_turn(node: NodeId) -> None:
            async with room:
                if patience_s is None:
                    await tell(node)
                elif not self.is_healthy(node):
                    self._tasks.start(tell(node))
                else:
                    usual_s = max(patience_s(node), TOLD_S_MIN) if node in self._links else TOLD_S_DIALLED
                    await asyncio.wait({self._tasks.start(tell(node))}, timeout=usual_s)

        await asyncio.gather(*(tell_in_turn(node) for node in nodes))

    def offended(self, link: Link, error: RemoteProtocolError) -> None:
        """Count a member's protocol error, and end its connection."""
        self._stats.protocol_errors += 1
        _log.warning("closing the connection to %r: %s", link.hello.name, error)
        link.protocol.abort(str(error))

    # -- the end ------------------------------------------------------------------------------------------------

    async def close(self) -> None:
        """Close every connection and stop dialling."""
        self._is_closed = True
        tasks: list[asyncio.Task[None] | asyncio.Task[Link]] = [*self._dialling.values(), *self._tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for link in tuple(self._links.values()):
            link.protocol.close()
