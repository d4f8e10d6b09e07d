"""A stub of a peer, and the event loops to test it on."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from edgecache.common.network.base import Address, Network
from edgecache.common.network.peer_connection import PeerConnection, dial
from edgecache.common.network.peer_protocol import PeerProtocol
from edgecache.protocol.connection import Event, RequestReceived
from edgecache.protocol.messages import PROTOCOL_VERSION, Found, Get, Hello, Message

MB = 1024 * 1024
NewLoop = Callable[[], asyncio.AbstractEventLoop]


def _uvloop() -> asyncio.AbstractEventLoop:
    loop: asyncio.AbstractEventLoop = pytest.importorskip("uvloop").new_event_loop()
    return loop


LOOPS = pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, _uvloop])


def make_hello(name: str) -> Hello:
    return Hello(PROTOCOL_VERSION, "test", name, "boot", name, "", 0, "", 0, 0)


class StubServer:
    """A stub server that responds with 10 MB for keys that start with "big", and `response_bytes` otherwise."""

    def __init__(self, response_bytes: int = 100, *, is_unresponsive: bool = False) -> None:
        self.protocols: list[PeerProtocol] = []
        self.requests: list[Message] = []
        self.lost: list[str] = []
        self.pending_bytes_peak = 0
        self._response_bytes = response_bytes
        self._is_unresponsive = is_unresponsive

    async def start(self, network: Network, address: Address) -> Address:
        return (await network.listen(self._protocol, address)).address

    def _protocol(self) -> PeerProtocol:
        protocol = PeerProtocol(make_hello("b"), is_dialer=False, on_event=self._on_event, on_lost=self._on_lost)
        self.protocols.append(protocol)
        return protocol

    def _on_event(self, protocol: PeerProtocol, event: Event) -> None:
        if isinstance(event, RequestReceived):
            self.requests.append(event.request)
            if isinstance(event.request, Get) and event.request.key == b"wrong":
                protocol.close("a key of 5 bytes")
                return
            if not self._is_unresponsive:
                is_big = isinstance(event.request, Get) and event.request.key.startswith(b"big")
                blob = bytes(10 * MB if is_big else self._response_bytes)
                protocol.connection.send_response(event.stream, Found(), (blob,), len(blob))
                self.pending_bytes_peak = max(self.pending_bytes_peak, protocol.connection.pending_bytes)

    def _on_lost(self, protocol: PeerProtocol, reason: str) -> None:
        self.lost.append(reason)


async def dial_stub(network: Network, address: Address) -> PeerConnection:
    return await dial(network, make_hello("a"), address)
