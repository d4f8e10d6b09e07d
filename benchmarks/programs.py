"""What a program waits for features that its node has in memory, beside redis-py; end to end, into numpy."""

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
KEPT_BYTES_MAX = 256 * 1024 * 1024  # of the values of one shape


def gets(rounds: int, round_s: float) -> list[Table]:
    """redis-py (with hiredis) holds the float32 values; both take turns, each on the core that the server is not on."""
    import redis

    here, elsewhere = [], []
    with servers.redis() as other, servers.node(memory="2GiB") as node, servers.on_core(servers.CLIENT_CORE):
        host, port = node.http
        theirs = redis.Redis(*other.address)
        with SyncClient(f"http://{host}:{port}") as ours:
            wait_for_shared_memory(ours)
            for tokens, dim in SHAPES:
                here.append(_compared(theirs, ours, tokens, dim, rounds, round_s))
        with _on_another_device(), SyncClient(f"http://{host}:{port}") as ours:
            for tokens, dim in SHAPES:
                elsewhere.append(_compared(theirs, ours, tokens, dim, rounds, round_s))
            assert ours._client._http.socket.kind == "network"
    columns = ("features", "redis-py, µs", "SyncClient, µs", "×", f"{BATCH}: redis-py, µs", "SyncClient, µs", "×")
    return [
        Table("One get, and one batch, from the node on the same device", columns, here),
        Table("The same over TCP, as from another device, on loopback", columns, elsewhere),
    ]


@contextmanager
def _on_another_device() -> Iterator[None]:
    """Clients made meanwhile take the node for one on another device."""
    direct.HAS_ABSTRACT_SOCKETS = False
    try:
        yield
    finally:
        direct.HAS_ABSTRACT_SOCKETS = True


def wait_for_shared_memory(ours: SyncClient) -> None:
    """Wait until the client has found its quickest way, as it does after its first answer."""
    ours.put(bytes(32), np.ones((1, 4), np.float32), encoder="first", version="1")
    ends_at = time.monotonic() + 10
    while (way := ours._client._http.socket) is None or way.memory is None:
        assert time.monotonic() < ends_at, "this client cannot read the node's memory"
        time.sleep(0.01)


def _compared(theirs, ours: SyncClient, tokens: int, dim: int, rounds: int, round_s: float) -> tuple[str, ...]:
    count = min(BATCH, max(4, KEPT_BYTES_MAX // (4 * tokens * dim)))
    encoder, digests = f"bench-{tokens}x{dim}", [sha256(f"{tokens} {dim} {n}".encode()).digest() for n in range(count)]
    made = np.random.default_rng(0).standard_normal((count, tokens, dim), np.float32)
    for digest, features in zip(digests, made, strict=True):
        theirs.set(digest, features.tobytes())
        ours.put(digest, features, encoder=encoder, version="1")

    def array(value: bytes) -> np.ndarray:
        return np.frombuffer(value, np.float32).reshape(tokens, dim)

    ways: dict[str, Callable[[int], object]] = {
        "theirs": lambda n: array(theirs.get(digests[n % count])),
        "ours": lambda n: ours.get(digests[n % count], encoder=encoder).array,
        "theirs together": lambda n: [array(value) for value in theirs.mget(digests)],
        "ours together": lambda n: [found.array for found in ours.get_many(digests, encoder=encoder).values()],
    }
    took: dict[str, list[float]] = {name: [] for name in ways}
    for _ in range(rounds):
        for name, get in ways.items():
            took[name].append(_median_s(get, round_s))
    us = [median(took[name]) * 1e6 for name in ways]
    return (
        f"{tokens} × {dim}", f"{us[0]:,.0f}", f"{us[1]:,.1f}", f"{us[0] / us[1]:.1f}",
        f"{us[2]:,.0f}", f"{us[3]:,.1f}", f"{us[2] / us[3]:.1f}",
    )  # fmt: skip


def _median_s(get: Callable[[int], object], round_s: float) -> float:
    times, ends_at = [], time.perf_counter() + round_s
    while not times or time.perf_counter() < ends_at:
        began = time.perf_counter()
        get(len(times))
        times.append(time.perf_counter() - began)
    return median(times)
