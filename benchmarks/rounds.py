"""Runs interleaved rounds (A B C A B C …), so that background load affects all contenders equally."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from statistics import median
from types import MappingProxyType

from .caches import Cache
from .servers import Server

ROUNDS = 9
ROUND_S = 0.4
CHECK_EVERY = 16  # Compare every 16th response byte by byte. Sizes are always checked.


@dataclass(slots=True)
class Measured:
    """One server's results over all rounds."""

    rates: list[float] = field(default_factory=list)  # Requests per second in each round.
    latencies_s: list[float] = field(default_factory=list)
    server_s: float = 0.0
    """The server's CPU time over all rounds."""

    @property
    def rate(self) -> float:
        return median(self.rates)

    def latency_s(self, quantile: float) -> float:
        ordered = sorted(self.latencies_s)
        return ordered[min(len(ordered) - 1, int(quantile * len(ordered)))]

    def ratio(self, to: Measured) -> float:
        """Return the median ratio between adjacent rounds."""
        return median(a / b for a, b in zip(self.rates, to.rates, strict=True))


async def race(
    contenders: Mapping[str, Sequence[Cache]], values: Mapping[bytes, bytes], *, in_flight: int, batch: int,
    rounds: int = ROUNDS, round_s: float = ROUND_S, servers: Mapping[str, Server] = MappingProxyType({}),
) -> dict[str, Measured]:  # fmt: skip
    """Keep `in_flight` requests of `batch` random keys in flight, spread over each contender's connections.

    The server's CPU time is also measured for the contenders that are in `servers`.
    """
    measured = {name: Measured() for name in contenders}
    rng = random.Random(0)
    names = list(contenders)
    for name in names:
        await _round(contenders[name], values, in_flight, batch, round_s / 4, rng)  # Warm up.
    for _ in range(rounds):
        for name in names:
            server, result = servers.get(name), measured[name]
            before_s = server.processor_s() if server is not None else 0.0
            latencies_s, seconds = await _round(contenders[name], values, in_flight, batch, round_s, rng)
            result.server_s += server.processor_s() - before_s if server is not None else 0.0
            result.rates.append(len(latencies_s) / seconds)
            result.latencies_s += latencies_s
        names.append(names.pop(0))  # Rotate the order.
    return measured


async def _round(
    connections: Sequence[Cache], values: Mapping[bytes, bytes], in_flight: int, batch: int, seconds: float,
    rng: random.Random,
) -> tuple[list[float], float]:  # fmt: skip
    keys = list(values)
    batches = [rng.choices(keys, k=batch) for _ in range(1024)]
    latencies_s: list[float] = []
    now = time.perf_counter
    started = now()
    deadline = started + seconds

    async def worker(cache: Cache, at: int) -> None:
        while (started := now()) < deadline:
            at = (at + in_flight) % len(batches)
            requested = batches[at]
            results = [await cache.get(requested[0])] if batch == 1 else [*await cache.get_many(requested)]
            latencies_s.append(now() - started)
            for key, value in zip(requested, results, strict=True):
                assert value is not None
                assert len(value) == len(values[key])
            if len(latencies_s) % CHECK_EVERY == 0:
                assert bytes(results[0] or b"") == values[requested[0]]

    await asyncio.gather(*(worker(connections[at % len(connections)], at) for at in range(in_flight)))
    return latencies_s, now() - started
