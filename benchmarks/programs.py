"""Compares a client's end-to-end latency for memory hits, up to the numpy array, with redis-py's."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from hashlib import sha256
from statistics import median

import numpy as np
from edgecache import SyncClient
from edgecache.client.transports import socket as direct

from . import servers
from .report import Table

SHAPES = ((1, 768), (64, 192), (196, 768), (1100, 8192))
BATCH = 32
STORED_BYTES_MAX = 256 * 1024 * 1024  # Per shape.


def gets(rounds: int, round_s: float) -> list[Table]:
    """Alternate with redis-py (with hiredis), which stores float32 values. Clients and servers use different cores."""
    import redis

    local, remote = [], []
    with servers.redis() as redis_server, servers.node(memory="2GiB") as node, servers.on_core(servers.CLIENT_CORE):
        host, port = node.http
        redis_client = redis.Redis(*redis_server.address)
        with SyncClient(f"http://{host}:{port}") as client:
            wait_for_shared_memory(client)
            for tokens, dim in SHAPES:
                local.append(_compare(redis_client, client, tokens, dim, rounds, round_s))
        with _on_another_device(), SyncClient(f"http://{host}:{port}") as client:
            for tokens, dim in SHAPES:
                remote.append(_compare(redis_client, client, tokens, dim, rounds, round_s))
            assert client._runner.core.http.current_node.socket.kind == "network"
    columns = ("features", "redis-py, µs", "SyncClient, µs", "×", f"{BATCH}: redis-py, µs", "SyncClient, µs", "×")
    return [
        Table("One get, and one batch, from the node on the same device", columns, local),
        Table("The same over TCP, as from another device, on loopback", columns, remote),
    ]


@contextmanager
def _on_another_device() -> Iterator[None]:
    """Make new clients treat the node as remote."""
    direct.HAS_ABSTRACT_SOCKETS = False
    try:
        yield
    finally:
        direct.HAS_ABSTRACT_SOCKETS = True


def wait_for_shared_memory(client: SyncClient) -> None:
    """Wait until the client switches to shared memory, which it does after its first response."""
    client.put(bytes(32), np.ones((1, 4), np.float32), encoder="first", version="1")
    deadline = time.monotonic() + 10
    while (transport := client._runner.core.http.current_node.socket) is None or transport.memory is None:
        assert time.monotonic() < deadline, "this client cannot read the node's memory"
        time.sleep(0.01)


def _compare(redis_client, client: SyncClient, tokens: int, dim: int, rounds: int, round_s: float) -> tuple[str, ...]:
    count = min(BATCH, max(4, STORED_BYTES_MAX // (4 * tokens * dim)))
    encoder, digests = f"bench-{tokens}x{dim}", [sha256(f"{tokens} {dim} {n}".encode()).digest() for n in range(count)]
    arrays = np.random.default_rng(0).standard_normal((count, tokens, dim), np.float32)
    for digest, features in zip(digests, arrays, strict=True):
        redis_client.set(digest, features.tobytes())
        client.put(digest, features, encoder=encoder, version="1")

    def array(value: bytes) -> np.ndarray:
        return np.frombuffer(value, np.float32).reshape(tokens, dim)

    variants: dict[str, Callable[[int], object]] = {
        "theirs": lambda n: array(redis_client.get(digests[n % count])),
        "ours": lambda n: client.get(digests[n % count], encoder=encoder).array,
        "theirs together": lambda n: [array(value) for value in redis_client.mget(digests)],
        "ours together": lambda n: [found.array for found in client.get_many(digests, encoder=encoder).values()],
    }
    timings: dict[str, list[float]] = {name: [] for name in variants}
    for _ in range(rounds):
        for name, get in variants.items():
            timings[name].append(_median_s(get, round_s))
    us = [median(timings[name]) * 1e6 for name in variants]
    return (
        f"{tokens} × {dim}", f"{us[0]:,.0f}", f"{us[1]:,.1f}", f"{us[0] / us[1]:.1f}",
        f"{us[2]:,.0f}", f"{us[3]:,.1f}", f"{us[2] / us[3]:.1f}",
    )  # fmt: skip


def _median_s(get: Callable[[int], object], round_s: float) -> float:
    times, deadline = [], time.perf_counter() + round_s
    while not times or time.perf_counter() < deadline:
        started = time.perf_counter()
        get(len(times))
        times.append(time.perf_counter() - started)
    return median(times)
