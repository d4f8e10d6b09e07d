"""Tests for the connection pool, using stub peers that handle only handshakes and pings."""

from __future__ import annotations

import asyncio

from edgecache.common.network.peer_connection import PeerConnection
from edgecache.common.network.peer_protocol import PeerProtocol
from edgecache.common.stats import Stats
from edgecache.node.discovery import connection_pool as module
from edgecache.node.discovery.advertiser import Advertiser
from edgecache.node.discovery.connection_pool import (
    CONNECTION_IDLE_S,
    DIAL_FAILURE_PENALTY_S,
    UNRESPONSIVE_TIMEOUT_S,
    ConnectionPool,
)
from edgecache.node.discovery.membership import REAP_AFTER_S, Membership
from edgecache.node.discovery.rumor_queue import RumorQueue
from edgecache.protocol import messages
from edgecache.protocol.connection import Event, RequestReceived
from edgecache.protocol.frames import allocate_uninitialized
from edgecache.simulations.machines.network import InMemoryNetwork
from edgecache.simulations.machines.virtual_time import in_virtual_time

DIGEST = b"what it knows"


def hello(node: str, boot: str = "1") -> messages.Hello:
    return messages.Hello(1, "home", node, boot, node, "", 7441, "", 0, 1024)


class PoolHarness:
    """The connections of a node `me`, and the other nodes of its network."""

    def __init__(self, *others: str) -> None:
        self.network = InMemoryNetwork()
        self.membership = Membership("me", "1", RumorQueue())
        self.lost: list[str] = []
        self.accepted: list[PeerProtocol] = []
        introduction = Advertiser("me", "1", "me", cluster="home", http=("", 0), capacity_bytes=1, capabilities=0)
        introduction.set_listen_address(("0.0.0.0", 7441))
        self.connections = ConnectionPool(
            advertiser=introduction,
            network=self.network.host("me"),
            membership=self.membership,
            stats=Stats(),
            on_connected=self._on_connected,
            on_lost=self.lost.append,
            on_id_conflict=lambda hello: None,
            receive_into=allocate_uninitialized,
        )
        for node in others:
            self.membership.handle_handshake(0.0, hello(node), (node, 7441), ("", 0))

    def _on_connected(self, connection: PeerConnection) -> None:
        self.membership.handle_handshake(0.0, connection.hello, connection.address, ("", 0))

    async def serve(self, node: str, host: str = "") -> None:
        """Serve `node` on the address `host`, which defaults to the node's name."""

        def respond(protocol: PeerProtocol, event: Event) -> None:
            if isinstance(event, RequestReceived):
                protocol.connection.send_response(event.stream, messages.Ack(DIGEST, 0))

        def accept() -> PeerProtocol:
            protocol = PeerProtocol(hello(node), is_dialer=False, on_event=respond, on_lost=lambda *_: None)
            self.accepted.append(protocol)
            return protocol

        await self.network.host(host or node).listen(accept, (host or node, 7441))


@in_virtual_time
async def test_connection_is_reused_until_idle() -> None:
    harness = PoolHarness("b")
    await harness.serve("b")
    first, second = await asyncio.gather(harness.connections.connect("b", 1.0), harness.connections.connect("b", 1.0))
    assert first is not None
    assert first is second
    assert len(harness.accepted) == 1
    harness.connections.prune(CONNECTION_IDLE_S - 1)
    assert harness.connections.open_count == 1
    harness.connections.prune(asyncio.get_running_loop().time() + CONNECTION_IDLE_S)
    await asyncio.sleep(1)
    assert (harness.connections.open_count, harness.lost) == (0, [])
    await harness.connections.close()


@in_virtual_time
async def test_refused_dial_marks_member_temporarily_unhealthy() -> None:
    harness = PoolHarness("b")
    assert await harness.connections.connect("b", 1.0) is None
    assert not harness.connections.is_healthy("b")
    assert await harness.connections.ping("b", 1.0) is False
    await asyncio.sleep(DIAL_FAILURE_PENALTY_S)
    assert harness.connections.is_healthy("b")
    await harness.connections.close()


@in_virtual_time
async def test_member_can_be_reaped_during_ping() -> None:
    harness = PoolHarness("b")
    harness.membership.handle_leave(0.0, "b", "1")
    calling = asyncio.ensure_future(harness.connections.connect("b", 1.0))
    await asyncio.sleep(0)
    harness.membership.tick(REAP_AFTER_S)
    assert harness.membership.get("b") is None
    assert await calling is None
    await harness.connections.close()


@in_virtual_time
async def test_working_alternate_address_becomes_primary() -> None:
    harness = PoolHarness("b")
    await harness.serve("b", host="elsewhere")
    await harness.serve("another", host="b")  # Another node has taken over its old address.
    member = harness.membership.get("b")
    assert member is not None
    harness.membership.add_alternate_address(member, ("elsewhere", 7441))
    connection = await harness.connections.connect("b", 1.0)
    assert connection is not None
    assert connection.hello.id == "b"
    assert member.peer == ("elsewhere", 7441)
    assert member.alternate_addresses == [("b", 7441)]
    await harness.connections.close()


@in_virtual_time
async def test_ping_does_not_wait_for_stale_address() -> None:
    harness = PoolHarness("b")
    await harness.serve("b")
    assert await harness.connections.ping("b", 1.0) == DIGEST
    harness.network.change_address("b", "b-anew")
    member = harness.membership.get("b")
    assert member is not None
    assert await harness.connections.ping("b", 0.5) is None  # Its new address is still unknown.
    harness.membership.add_alternate_address(member, ("b-anew", 7441))
    assert await harness.connections.ping("b", 0.5) == DIGEST
    assert member.peer == ("b-anew", 7441)
    connection = harness.connections.get("b")
    assert connection is not None
    assert connection.address == ("b-anew", 7441)
    assert harness.lost == []
    await harness.connections.close()


@in_virtual_time
async def test_unresponsive_connection_is_closed_and_reported_lost() -> None:
    harness = PoolHarness("b")
    await harness.serve("b")
    connection = await harness.connections.connect("b", 1.0)
    assert connection is not None
    harness.network.freeze("b")
    assert await connection.request(messages.Ping(b"", 0), 0.1) is None
    assert not harness.connections.is_healthy("b")
    await asyncio.sleep(UNRESPONSIVE_TIMEOUT_S + 3 * module.PING_INTERVAL_S)
    assert harness.lost == ["b"]
    await harness.connections.close()


@in_virtual_time
async def test_connections_from_removed_local_address_are_aborted() -> None:
    harness = PoolHarness("b")
    await harness.serve("b")
    await harness.connections.connect("b", 1.0)
    harness.connections.retain_local_hosts({"me", "another"})
    await asyncio.sleep(0)
    assert harness.connections.open_count == 1
    harness.network.change_address("me", "me-anew")
    harness.connections.retain_local_hosts({"me-anew"})
    await asyncio.sleep(0.01)
    assert (harness.connections.open_count, harness.lost) == (0, ["b"])
    await harness.connections.close()
