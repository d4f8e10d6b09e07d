"""Compares the latency of hits and encodes, from the request to the float32 array."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path

from edgecache.client.client import Client
from edgecache.common.network.tcp import TcpNetwork
from edgecache.compat import aio
from edgecache.encoder.spec import TINY
from edgecache.encoder.worker.worker import EncoderWorker
from edgecache.node.machine import Machine
from edgecache.node.node import Node
from edgecache.node.resolved_settings import Settings
from edgecache.node.tiers.identity import Identity
from edgecache.protocol import payload
from edgecache.protocol.features import Source
from edgecache.protocol.keys import FeatureKey
from edgecache.protocol.payload import Payload

from . import features, peer, servers
from .images import photographs, png
from .report import Table, seconds
from .rounds import Measured

CALLS = 400
ENCODES = 60
JOIN_TIMEOUT_S = 10.0


async def hits_and_encodes(directory: Path) -> Table:
    """Time the same features from the encoder, local memory, a peer and HTTP, one request at a time."""
    images = [png(pixels) for pixels in photographs(directory)[:ENCODES]]
    encoder = EncoderWorker(TINY)
    with contextlib.ExitStack() as stack:
        node_server = stack.enter_context(servers.node())
        url = "http://{}:{}".format(*node_server.http)
        try:
            tiny = await encoder.encode(images[0])
            encoded = await _timed([partial(encoder.encode, image) for image in images])
        finally:
            await encoder.close()
        rows: list[Sequence[str]] = [("encode an image in the worker", TINY, *_percentiles(encoded))]
        entries = [payload.encode(tiny, entry.key) for entry in features.payloads((1, 1))]
        with servers.on_core(servers.CLIENT_CORE):
            rows += await _hits(f"{TINY}, 64 × 192", entries, node_server.address, url)
            wide = features.payloads(features.SHAPES["196 × 768"])
            rows += await _hits("196 × 768", wide, node_server.address, url)
    return Table("One request at a time", ("what", "features", "p50", "p99"), rows)


async def _hits(shape: str, entries: list[Payload], peer_address: servers.Address, url: str) -> list[Sequence[str]]:
    writer = await peer.connect(peer_address)
    for entry in entries:
        await writer.put(entry.key.packed, entry.data)
    writer.close()
    keys = [entries[at % len(entries)].key for at in range(CALLS)]
    encoder = features.ENCODER
    local = await _start_neighbor(peer_address)
    try:
        from_peer = await _timed([partial(_lookup, local, key, Source.PEER) for key in keys])
        for entry in entries:
            local.store.put(entry)
        from_memory = await _timed([partial(_lookup, local, key, Source.MEMORY) for key in keys])
    finally:
        await local.stop()
    async with Client(url, encoder=encoder.name, version=encoder.version) as client:
        over_http = await _timed([partial(client.get, key.digest) for key in keys])
    return [
        ("hit in the node's memory", shape, *_percentiles(from_memory)),
        ("hit on another node, by the peer protocol", shape, *_percentiles(from_peer)),
        ("hit by `edgecache.Client`", shape, *_percentiles(over_http)),
    ]


async def _start_neighbor(peer_address: servers.Address) -> Node:
    """Start a second member in this process."""
    settings = Settings(
        name="bench", cluster="default", replicas=1, memory_bytes=1 << 30, peer_listen=("127.0.0.1", 0),
        http=("127.0.0.1", 0), seeds=(peer_address,),
    )  # fmt: skip
    identity = Identity(secrets.token_hex(16), secrets.token_hex(16), None, 0)
    node = Node(settings, identity, Machine(network=TcpNetwork(), seed="0"))
    await node.start()
    async with aio.timeout(JOIN_TIMEOUT_S):
        while not node.membership.in_ring():  # noqa: ASYNC110 - there is no event to wait for
            await asyncio.sleep(0.01)
    return node


async def _lookup(node: Node, key: FeatureKey, source: Source) -> None:
    found = await node.lookup.get(key)
    assert found is not None
    assert found.source is source
    assert found.to_features().array.size
    if source is Source.PEER:
        node.store.remove(key.packed)  # The next lookup must go to the peer again.


async def _timed(calls: Sequence[Callable[[], Awaitable[object]]]) -> Measured:
    measured = Measured()
    for call in calls:
        started = time.perf_counter()
        result = await call()
        measured.latencies_s.append(time.perf_counter() - started)
        del result
    return measured


def _percentiles(measured: Measured) -> tuple[str, str]:
    return seconds(measured.latency_s(0.5)), seconds(measured.latency_s(0.99))
