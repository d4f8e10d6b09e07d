"""A real node on loopback sockets, whose cluster members send invalid responses."""

from __future__ import annotations

import asyncio
import pickle
import struct
from collections.abc import Callable, Sequence

import numpy as np
import pytest
from edgecache.common.network.base import Address
from edgecache.common.network.peer_protocol import PeerProtocol
from edgecache.node.node import Node
from edgecache.protocol import payload as payloads
from edgecache.protocol.connection import Event, RequestReceived
from edgecache.protocol.features import Source
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.protocol.messages import (
    Ack,
    Claim,
    Done,
    Found,
    Get,
    GetState,
    Has,
    HasResult,
    Message,
    Ping,
    Refused,
    State,
    encode,
)
from edgecache.simulations.cluster import ModeledEncoder

from .victim import IDENTITY, PATIENCE_S, features, frame, hello, is_served, start_node, until


class StubMember:
    """A member that the node dials, with a scripted response to `Get` and `Claim`."""

    def __init__(self, name: str, respond: Callable[[bytes], tuple[Message, Sequence[bytes]]]) -> None:
        self.id = name
        self.requested_keys: list[bytes] = []
        self.closed = 0
        self._respond = respond
        self._port = 0
        self._server: asyncio.Server | None = None

    async def start(self) -> Address:
        def protocol() -> PeerProtocol:
            own_hello = hello(self.id, peer_port=self._port)
            return PeerProtocol(own_hello, is_dialer=False, on_event=self._on_event, on_lost=self._on_lost)

        self._server = await asyncio.get_running_loop().create_server(protocol, "127.0.0.1", 0)
        self._port = self._server.sockets[0].getsockname()[1]
        return "127.0.0.1", self._port

    def _on_event(self, protocol: PeerProtocol, event: Event) -> None:
        if not isinstance(event, RequestReceived):
            return
        response: Message
        blob: Sequence[bytes] = ()
        match event.request:
            case Get() | Claim():
                self.requested_keys.append(event.request.key)
                response, blob = self._respond(event.request.key)
            case Has():
                response = HasResult(b"\1" * len(event.request.keys))
            case Ping():
                response = Ack(bytes(16), 0)
            case GetState():
                response = State([], [], [])
            case _:
                response = Done(1)
        protocol.connection.send_response(event.stream, response, blob, sum(map(len, blob)))

    def _on_lost(self, protocol: PeerProtocol, reason: str) -> None:
        self.closed += 1

    def stop(self) -> None:
        if self._server is not None:
            self._server.close()


WANTED = features(b"wanted")
_TRUTH = bytes(WANTED.data)
_FLIPPED = _TRUTH[:-1] + bytes([_TRUTH[-1] ^ 1])
LIES: dict[str, tuple[Message, Sequence[bytes]]] = {
    "the features of another image": (Found(), [bytes(features(b"unwanted").data)]),
    "features with a flipped bit": (Found(), [_FLIPPED]),
    "half of the features": (Found(), [_TRUTH[: len(_TRUTH) // 2]]),
    "a pickle": (Found(), [pickle.dumps(list(range(1000)))]),
    "nothing": (Found(), []),
}


def _key_routed_to(node: Node, liar: str) -> FeatureKey:
    """Return a key for which the node queries `liar` first."""
    keys = (FeatureKey(digest_of(struct.pack("<I", number)), IDENTITY) for number in range(10_000))
    return next(key for key in keys if node.peer_selector.replicas_of(key.packed)[:1] == [liar])


@pytest.mark.parametrize("lie", LIES)
async def test_invalid_payload_disconnects_peer_and_tries_next_replica(lie: str) -> None:
    truth: dict[bytes, bytes] = {}
    liar = StubMember("liar", lambda key: LIES[lie])
    honest = StubMember("honest", lambda key: (Found(), [truth[key]]))
    node = await start_node(seeds=(await liar.start(), await honest.start()))
    try:
        await until(lambda: set(node.roster.connections.nodes()) == {"liar", "honest"})
        key = _key_routed_to(node, "liar")
        expected = payloads.encode(np.full((2, 3), 7.5, np.float32), key)
        truth[key.packed] = bytes(expected.data)
        found = await node.lookup.find_and_count(key)
        assert liar.requested_keys == [key.packed]
        assert found is not None
        assert (found.source, found.node) == (Source.PEER, "honest")
        assert np.array_equal(found.payload.array(), expected.array())
        assert (node.stats.rejected_payloads, node.stats.protocol_errors) == (1, 1)
        await until(lambda: liar.closed == 1)
        assert honest.closed == 0
        assert await is_served(node)
    finally:
        await node.stop()
        liar.stop()
        honest.stop()


async def test_invalid_payloads_from_all_replicas_cause_miss_or_encode() -> None:
    encoder = ModeledEncoder(encode_s=0.0)
    liar = StubMember("liar", lambda key: LIES["the features of another image"])
    node = await start_node(seeds=(await liar.start(),), encoder=encoder)
    try:
        await until(lambda: node.roster.connections.nodes() == ["liar"])
        node.persistence.mark_caught_up()  # The liar is the only peer.
        image = b"a photograph"
        assert await node.lookup.find_and_count(FeatureKey(digest_of(image), IDENTITY)) is None
        await until(lambda: liar.closed == 1)
        await until(lambda: node.roster.connections.nodes() == ["liar"])  # The node redials the peer.
        key = FeatureKey(digest_of(image), encoder.known.identity)
        found = await node.lookup.find_and_count(key, image)
        assert found is not None
        assert found.source is Source.ENCODER
        expected = payloads.encode(await encoder.encode(image), key)
        assert np.array_equal(found.payload.array(), expected.array())
        assert node.stats.rejected_payloads == 2
    finally:
        await node.stop()
        liar.stop()


async def test_response_of_wrong_kind_is_ignored() -> None:
    responses: list[tuple[Message, Sequence[bytes]]] = [
        (Done(1), []), (Refused("no\r\n"), []), (State([], [], []), []), (HasResult(b"\1"), []),
    ]  # fmt: skip
    odd = StubMember("odd", lambda key: responses.pop())
    node = await start_node(seeds=(await odd.start(),))
    try:
        await until(lambda: node.roster.connections.nodes() == ["odd"])
        while responses:
            assert await node.peers.get("odd", WANTED.key.packed, PATIENCE_S) is None
        assert odd.closed == 0
    finally:
        await node.stop()
        odd.stop()


async def test_endless_response_is_bounded_by_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    head = encode(Found())
    partial_frame = struct.pack("<IBBHII", len(head) + 9, Found.kind, 0, len(head), 0, 50_000_000) + head + bytes(9)
    requested = asyncio.Event()

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(frame(hello("slow", peer_port=port), 0))
        while header := await reader.read(16):
            if len(header) < 16:
                break
            size, kind, _, _, stream, _ = struct.unpack("<IBBHII", header)
            await reader.readexactly(size)
            if kind == Get.kind:
                writer.write(partial_frame[:8] + struct.pack("<I", stream) + partial_frame[12:])
                requested.set()
            elif kind == Ping.kind:
                writer.write(frame(Ack(bytes(16), 0), stream))
        writer.close()

    server = await asyncio.start_server(accept, "127.0.0.1", 0)
    port = server.sockets[0].getsockname()[1]
    node = await start_node(seeds=(("127.0.0.1", port),))
    try:
        await until(lambda: node.roster.connections.nodes() == ["slow"])
        assert await node.peers.get("slow", WANTED.key.packed, 0.2) is None
        assert requested.is_set()
        connection = node.roster.connections.get("slow")
        assert connection is not None
        assert connection.protocol.connection._arriving_bytes == 0
        assert await is_served(node)
    finally:
        await node.stop()
        server.close()
