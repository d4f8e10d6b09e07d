"""Measures the cost of simulating large clusters: startup, idle time, time per request and memory.

    python -m benchmarks.scale [--nodes N ...] [--requests N] [--per-hour N]
    python -m benchmarks.scale --bare [--nodes N ...]

Every kiosk of `edgecache-sim cluster --scenario kiosks` gets the same request rate at every cluster size, so each
request's cost includes the same amount of idle work. The cluster converges before the first request. Each size runs in
its own process, and all times are that process's CPU time.

`--bare` replaces the nodes with hosts that only probe each other once a second and respond. It shows how much of an
idle node's time goes to the event loop, the network and datagram encoding. The rest is the node's own code.
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import random
import resource
import time
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from edgecache.common.network.base import Address, DatagramSocket
from edgecache.protocol.datagrams import Probe, ProbeAck, decode_datagram, encode_datagram
from edgecache.simulations.cluster import PEER_PORT
from edgecache.simulations.machines import virtual_time
from edgecache.simulations.machines.network import InMemoryNetwork
from edgecache.simulations.record import Outcome
from edgecache.simulations.scenario import load_scenario
from edgecache.simulations.world import load_requests, simulate

NODES = (10, 30, 100, 300)
REQUESTS, PER_HOUR = 10_000, 333
DISTINCT_MIN_HOURS = 0.02
# By then the gossip about joins has ended, and each node has probed 60 others.
SETTLE_S, IDLE_S = 60.0, 30.0
_DIGEST = bytes(16)


class _Clock:
    """Records the CPU time at each phase of the run."""

    def __init__(self) -> None:
        self.created = time.process_time()
        self.started = self.idle_from = self.idle_to = self.finished = 0.0

    def on_progress(self, share: float, status: str) -> None:
        """Called first when the cluster has converged, and last when all requests have completed."""
        self.finished = time.process_time()
        if not self.started:
            self.started = time.process_time()
            loop = asyncio.get_running_loop()
            loop.call_later(SETTLE_S, self._idle_begins)
            loop.call_later(SETTLE_S + IDLE_S, self._idle_ends)

    def _idle_begins(self) -> None:
        self.idle_from = time.process_time()

    def _idle_ends(self) -> None:
        self.idle_to = time.process_time()


def _measure(nodes: int, requests: int, per_hour: float) -> None:
    hours = max(DISTINCT_MIN_HOURS, requests / nodes / per_hour)
    scenario = load_scenario("kiosks", {"devices": nodes, "hours": hours, "per_hour": per_hour})
    trace = load_requests(scenario)
    clock = _Clock()
    record = simulate(scenario, clock.on_progress, replace(trace, times=trace.times + SETTLE_S + IDLE_S))
    elapsed_s, count = clock.finished - clock.idle_to, len(trace)
    outcomes = np.bincount(record.outcomes, minlength=len(Outcome))
    print(
        f"{nodes} nodes, {hours:.2f} h, {count:,} requests: {clock.started - clock.created:.1f} s to start, "
        f"{(clock.idle_to - clock.idle_from) / nodes / IDLE_S * 1e6:.0f} µs for an idle node's second, "
        f"{elapsed_s / count * 1e3:.2f} ms a request with what is idle between "
        f"({elapsed_s / nodes / hours / 3600 * 1e6:.0f} µs for a node's second), "
        f"{resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024:.0f} MiB; "
        f"{outcomes[Outcome.PEER] / count:.0%} from peers, {outcomes[Outcome.ENCODER] / count:.0%} encoded",
        flush=True,
    )


class _Bare:
    """A host that probes another one every second and responds to probes."""

    def __init__(self, network: InMemoryNetwork, number: int, ids: Sequence[str], rng: random.Random) -> None:
        self._host = network.host(f"n{number}")
        self._number = number
        self._ids = ids
        self._rng = rng
        self._probe_count = 0
        self._loop = asyncio.get_running_loop()
        self._datagrams: DatagramSocket | None = None

    async def start(self) -> None:
        self._datagrams = await self._host.bind_datagrams(self._receive, (self._host.name, PEER_PORT))
        self._loop.call_later(self._rng.random(), self._probe)

    def _probe(self) -> None:
        self._loop.call_later(1.0, self._probe)
        other = self._rng.randrange(len(self._ids))
        self._probe_count += 1
        self._send(
            Probe(self._probe_count, self._ids[other], self._ids[self._number], _DIGEST), (f"n{other}", PEER_PORT)
        )

    def _receive(self, data: bytes, address: Address) -> None:
        message, _, _ = decode_datagram(data)
        if isinstance(message, Probe):
            self._send(ProbeAck(message.number, _DIGEST, 0), address)

    def _send(self, message: Probe | ProbeAck, address: Address) -> None:
        assert self._datagrams is not None
        self._datagrams.send(encode_datagram(message, []), address)


def _measure_bare(nodes: int) -> None:
    async def run() -> float:
        network, rng = InMemoryNetwork(), random.Random(1)
        ids = [f"{rng.getrandbits(128):032x}" for _ in range(nodes)]
        for number in range(nodes):
            await _Bare(network, number, ids, rng).start()
        await asyncio.sleep(5.0)
        started = time.process_time()
        await asyncio.sleep(IDLE_S)
        return time.process_time() - started

    second_s = virtual_time.run(run()) / nodes / IDLE_S
    print(f"{nodes} hosts that only probe: {second_s * 1e6:.0f} µs for a host's second", flush=True)


def main() -> None:
    """Read the command line, and measure."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scale", description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=NODES)
    parser.add_argument("--requests", type=int, default=REQUESTS, help=f"about so many (default: {REQUESTS})")
    parser.add_argument("--per-hour", type=float, default=PER_HOUR, help=f"requests on a node (default: {PER_HOUR})")
    parser.add_argument("--bare", action="store_true", help="hosts that probe each other, and no nodes")
    options = parser.parse_args()
    for nodes in options.nodes:
        target, arguments = (
            (_measure_bare, (nodes,)) if options.bare else (_measure, (nodes, options.requests, options.per_hour))
        )
        process = multiprocessing.get_context("spawn").Process(target=target, args=arguments)
        process.start()
        process.join()


if __name__ == "__main__":
    main()
