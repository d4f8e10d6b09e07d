"""The pool of connections, to nodes that only say Hello and answer pings."""

from __future__ import annotations

import asyncio

from edgecache.common.network.link import Link
from edgecache.common.network.peer_protocol import PeerProtocol
from edgecache.common.stats import Stats
from edgecache.node.members import links as module
from edgecache.node.members.introduction import Introduction
from edgecache.node.members.links import LINK_IDLE_S, NO_ANSWER_S, SHUN_S, Links
from edgecache.node.members.membership import GONE_REMEMBERED_S, Membership
from edgecache.node.members.rumors import Rumors
from edgecache.protocol import messages
from edgecache.protocol.connection import Asked, Event
from edgecache.protocol.frames import uninitialized
from edgecache.simulations.machines.network import InMemoryNetwork
from edgecache.simulations.machines.virtual_time import in_virtual_time

DIGEST = b"what it knows"


def hello(node: str, boot: str = "1") -> messages.Hello:
    return messages.Hello(1, "home", node, boot, node, "", 7441, "", 0, 1024)


class Room:
    """The connections of a node `me`, and the other nodes of its network."""

    def __init__(self, *others: str) -> None:
        self.network = InMemoryNetwork()
        self.membership = Membership("me", "1", Rumors())
        self.lost: list[str] = []
        self.accepted: list[PeerProtocol] = []
        introduction = Introduction("me", "1", "me", cluster="home", http=("", 0), capacity_bytes=1, abilities=0)
        introduction.listens_at(("0.0.0.0", 7441))
        self.links = Links(
            introduction=introduction,
            network=self.network.host("me"),
            membership=self.membership,
            stats=Stats(),
            on_met=self._met,
            on_lost=self.lost.append,
            on_twin=lambda hello: None,
            receive_into=uninitialized,
        )
        for node in others:
            self.membership.met(0.0, hello(node), (node, 7441), ("", 0))

    def _met(self, link: Link) -> None:
        self.membership.met(0.0, link.hello, link.address, ("", 0))

    async def serve(self, node: str, at: str = "") -> None:
        """`node` answers on the host `at`, which is named like it."""

        def answer(protocol: PeerProtocol, event: Event) -> None:
            if isinstance(event, Asked):
                protocol.connection.answer(event.stream, messages.Ack(DIGEST, 0))

        def accept() -> PeerProtocol:
            protocol = PeerProtocol(hello(node), is_dialer=False, on_event=answer, on_lost=lambda *_: None)
            self.accepted.append(protocol)
            return protocol

        await self.network.host(at or node).listen(accept, (at or node, 7441))


@in_virtual_time
async def test_a_member_is_dialled_once_and_the_connection_kept_until_it_is_idle() -> None:
    room = Room("b")
    await room.serve("b")
    first, second = await asyncio.gather(room.links.to("b", 1.0), room.links.to("b", 1.0))
    assert first is not None
    assert first is second
    assert len(room.accepted) == 1
    room.links.tidy(LINK_IDLE_S - 1)
    assert room.links.open == 1
    room.links.tidy(asyncio.get_running_loop().time() + LINK_IDLE_S)
    await asyncio.sleep(1)
    assert (room.links.open, room.lost) == (0, [])
    await room.links.close()


@in_virtual_time
async def test_a_member_that_refused_counts_as_unhealthy_for_a_while() -> None:
    room = Room("b")
    assert await room.links.to("b", 1.0) is None
    assert not room.links.is_healthy("b")
    assert await room.links.call("b", 1.0) is False
    await asyncio.sleep(SHUN_S)
    assert room.links.is_healthy("b")
    await room.links.close()


@in_virtual_time
async def test_a_member_may_be_forgotten_as_it_is_called() -> None:
    room = Room("b")
    room.membership.left(0.0, "b", "1")
    calling = asyncio.ensure_future(room.links.to("b", 1.0))
    await asyncio.sleep(0)
    room.membership.tick(GONE_REMEMBERED_S)
    assert room.membership.get("b") is None
    assert await calling is None
    await room.links.close()


@in_virtual_time
async def test_a_member_is_found_at_another_address_and_dialled_there_from_then_on() -> None:
    room = Room("b")
    await room.serve("b", at="elsewhere")
    await room.serve("another", at="b")  # has its old address now
    member = room.membership.get("b")
    assert member is not None
    room.membership.may_be_at(member, ("elsewhere", 7441))
    link = await room.links.to("b", 1.0)
    assert link is not None
    assert link.hello.id == "b"
    assert member.peer == ("elsewhere", 7441)
    assert member.elsewhere == [("b", 7441)]
    await room.links.close()


@in_virtual_time
async def test_a_call_does_not_wait_for_a_connection_to_an_old_address() -> None:
    room = Room("b")
    await room.serve("b")
    assert await room.links.call("b", 1.0) == DIGEST
    room.network.move("b", "b-anew")
    member = room.membership.get("b")
    assert member is not None
    assert await room.links.call("b", 0.5) is None  # nobody knows yet where it is
    room.membership.may_be_at(member, ("b-anew", 7441))
    assert await room.links.call("b", 0.5) == DIGEST
    assert member.peer == ("b-anew", 7441)
    link = room.links.link("b")
    assert link is not None
    assert link.address == ("b-anew", 7441)
    assert room.lost == []
    await room.links.close()


@in_virtual_time
async def test_a_silent_connection_ends_and_is_reported_as_lost() -> None:
    room = Room("b")
    await room.serve("b")
    link = await room.links.to("b", 1.0)
    assert link is not None
    room.network.freeze("b")
    assert await link.ask(messages.Ping(b"", 0), 0.1) is None
    assert not room.links.is_healthy("b")
    await asyncio.sleep(NO_ANSWER_S + 3 * module.PING_S)
    assert room.lost == ["b"]
    await room.links.close()


@in_virtual_time
async def test_connections_from_an_address_that_this_device_has_lost_end_at_once() -> None:
    room = Room("b")
    await room.serve("b")
    await room.links.to("b", 1.0)
    room.links.keep_to({"me", "another"})
    await asyncio.sleep(0)
    assert room.links.open == 1
    room.network.move("me", "me-anew")
    room.links.keep_to({"me-anew"})
    await asyncio.sleep(0.01)
    assert (room.links.open, room.lost) == (0, ["b"])
    await room.links.close()
