"""Compares gets of the same bytes from a node, Redis and memcached, over the peer protocol and HTTP."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence

from edgecache.node.api.http.responses import iter_body
from edgecache.protocol.http import MediaType

from . import caches, http, peer, servers
from .caches import Cache
from .features import SHAPES, payloads
from .report import Table, rate, seconds
from .rounds import Measured, race

IN_FLIGHT = (1, 8, 64)
BATCHES = (1, 32)
HEADINGS = ("in flight", "server", "requests/s", "× Redis", "GB/s", "p50", "p99", "server's processor")


async def over_peers(rounds: int, round_s: float) -> list[Table]:
    """Multiplex all requests on one connection per server, as nodes do."""
    tables = []
    with contextlib.ExitStack() as stack:
        redis_server = stack.enter_context(servers.redis())
        memcached_server = stack.enter_context(servers.memcached()) if servers.is_installed("memcached") else None
        node_server = stack.enter_context(servers.node())
        with servers.on_core(servers.CLIENT_CORE):
            for name, shape in SHAPES.items():
                values = {payload.key.packed: bytes(payload.data) for payload in payloads(shape)}
                contenders: dict[str, Sequence[Cache]] = {
                    "edgecache": [await peer.connect(node_server.address)],
                    "edgecache, a program": [await peer.connect(node_server.address, peer.RemoteClient)],
                    "Redis": [await caches.connect(caches.Redis, redis_server.address)],
                }
                processes = {"edgecache": node_server, "edgecache, a program": node_server, "Redis": redis_server}
                if memcached_server is not None:
                    contenders["memcached"] = [await caches.connect(caches.Memcached, memcached_server.address)]
                    processes["memcached"] = memcached_server
                for connections in contenders.values():
                    await _fill(connections[0], values)
                for batch in BATCHES:
                    title = f"{name}, {_size(values)} each, " + (f"batches of {batch}" if batch > 1 else "singly")
                    rows = []
                    for in_flight in IN_FLIGHT:
                        measured = await race(
                            contenders,
                            values,
                            in_flight=in_flight,
                            batch=batch,
                            rounds=rounds,
                            round_s=round_s,
                            servers=processes,
                        )
                        rows += _rows(in_flight, batch, values, measured)
                    tables.append(Table(title, HEADINGS, rows))
                for connections in contenders.values():
                    connections[0].close()
    return tables


async def over_http(rounds: int, round_s: float) -> list[Table]:
    """Use one connection per request in flight, because HTTP/1.1 serves one request at a time."""
    tables = []
    with contextlib.ExitStack() as stack:
        redis_server = stack.enter_context(servers.redis())
        node_server = stack.enter_context(servers.node())
        with servers.on_core(servers.CLIENT_CORE):
            for name, shape in SHAPES.items():
                stored = payloads(shape)
                as_payload = {payload.key.packed: bytes(payload.data) for payload in stored}
                as_npy = {payload.key.packed: b"".join(iter_body(payload, MediaType.NPY)) for payload in stored}
                writer = await http.connect(MediaType.PAYLOAD, node_server.http)
                for key, value in as_payload.items():
                    await writer.put(key, value)
                writer.close()
                for media_type, values in ((MediaType.PAYLOAD, as_payload), (MediaType.NPY, as_npy)):
                    for batch in BATCHES if media_type is MediaType.PAYLOAD else BATCHES[:1]:
                        title = f"{name}, `{media_type}`, {_size(values)} each, "
                        title += f"batches of {batch}" if batch > 1 else "singly"
                        rows = []
                        for in_flight in IN_FLIGHT:
                            contenders: dict[str, Sequence[Cache]] = {
                                "edgecache": [
                                    await http.connect(media_type, node_server.http) for _ in range(in_flight)
                                ],
                                "Redis": [
                                    await caches.connect(caches.Redis, redis_server.address) for _ in range(in_flight)
                                ],
                            }
                            processes = {"edgecache": node_server, "Redis": redis_server}
                            for key, value in values.items():
                                await contenders["Redis"][0].put(key, value)
                            measured = await race(
                                contenders,
                                values,
                                in_flight=in_flight,
                                batch=batch,
                                rounds=rounds,
                                round_s=round_s,
                                servers=processes,
                            )
                            rows += _rows(in_flight, batch, values, measured)
                            for connections in contenders.values():
                                for connection in connections:
                                    connection.close()
                        tables.append(Table(title, HEADINGS, rows))
    return tables


async def _fill(cache: Cache, values: Mapping[bytes, bytes]) -> None:
    """Put every value, and get it back."""
    for key, value in values.items():
        await cache.put(key, value)
    for key, value in values.items():
        assert bytes(await cache.get(key) or b"") == value
    keys = list(values)[:32]
    assert [bytes(value) for value in await cache.get_many(keys)] == [values[key] for key in keys]


def _rows(
    in_flight: int, batch: int, values: Mapping[bytes, bytes], measured: Mapping[str, Measured]
) -> list[Sequence[str]]:
    size = batch * len(next(iter(values.values())))
    return [
        (
            str(in_flight),
            name,
            rate(result.rate),
            f"{result.ratio(measured['Redis']):.2f}",
            f"{result.rate * size / 1e9:.2f}",
            seconds(result.latency_s(0.5)),
            seconds(result.latency_s(0.99)),
            seconds(result.server_s / len(result.latencies_s)),
        )
        for name, result in measured.items()
    ]


def _size(values: Mapping[bytes, bytes]) -> str:
    return f"{len(next(iter(values.values()))):,} bytes"
