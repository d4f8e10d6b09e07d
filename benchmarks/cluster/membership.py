"""Measures failure detection time, gossip traffic and recovery from partitions, in virtual time.

    python -m benchmarks.cluster.membership [FIGURE ...] [--seeds N] [--nodes 5 50 200]

Real nodes run on the simulated network (`edgecache.simulations`), so the same seeds give the same results on every
machine, except for CPU time. Times are the median and the worst over the seeds.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import replace

from edgecache.node.discovery.membership import MemberState
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import LINKS, Link
from edgecache.simulations.machines.virtual_time import run

SEEDS = 20
IP_HEADERS_BYTES = 28
# The loss at each end of a path, chosen so that the path loses 10% of its packets.
LOSSY = replace(LINKS["lan"], name="lossy", jitter_s=0.002, loss=1 - 0.9**0.5)


def _cluster(size: int, seed: int, link: Link = LINKS["lan"], *, can_move: bool = False) -> Cluster:
    return Cluster(size, seed=seed, encoder=lambda index: None, link=lambda index: link, can_move=can_move)


def _knows_dead(cluster: Cluster, node: int, dead: int) -> bool:
    member = cluster.nodes[node].membership.get(cluster.nodes[dead].id)
    return member is None or member.state is MemberState.DEAD


async def _death(size: int, seed: int, inject_fault: Callable[[Cluster], None] | None) -> tuple[float, float]:
    """Return the seconds until the first and the last node detect a failure."""
    async with _cluster(size, seed) as cluster:
        await asyncio.sleep(30.0 + seed * 0.137)
        others = range(1, size)
        assert not any(_knows_dead(cluster, node, 0) for node in others), "the node was dropped before its failure"
        if inject_fault is None:
            await cluster.crash(0)
        else:
            inject_fault(cluster)
        first = await cluster.wait_until(lambda: any(_knows_dead(cluster, node, 0) for node in others))
        rest = await cluster.wait_until(lambda: all(_knows_dead(cluster, node, 0) for node in others))
        assert all(cluster.nodes[node].membership.size == size - 1 for node in others), "a healthy node was dropped"
        return first, first + rest


def killed(seeds: int, sizes: list[int]) -> None:
    """kill -9: the kernel closes the connections."""
    for size in sizes:
        times = [run(_death(size, seed, None)) for seed in range(_seed_count(seeds, size))]
        _show("killed", size, times)


def unplugged(seeds: int, sizes: list[int]) -> None:
    """A power failure: the node stops responding without closing its connections."""
    for size in sizes:
        times = [
            run(_death(size, seed, lambda cluster: cluster.network.freeze("n0")))
            for seed in range(_seed_count(seeds, size))
        ]
        _show("unplugged", size, times)


def _show(label: str, size: int, times: list[tuple[float, float]]) -> None:
    firsts, lasts = [first for first, _ in times], sorted(known for _, known in times)
    print(
        f"{label} at {size} nodes: known to all after {lasts[len(lasts) // 2]:.1f} s (median), {lasts[-1]:.1f} s "
        f"(worst of {len(times)}); to the first after {max(firsts):.1f} s at most",
        flush=True,
    )


async def _lossy(size: int, seed: int, minutes: float) -> tuple[int, int]:
    """False deaths and suspicions, counted by every node."""
    async with _cluster(size, seed, LOSSY) as cluster:
        deaths = suspicions = 0
        seen = [{m.id: m.incarnation for m in node.membership.all()} for node in cluster.nodes]
        for _ in range(int(minutes * 60 / 0.5)):
            await asyncio.sleep(0.5)
            for node, before in zip(cluster.nodes, seen, strict=True):
                for member in node.membership.all():
                    deaths += member.state is MemberState.DEAD
                    suspicions += member.incarnation > before.get(member.id, 0)
                    before[member.id] = member.incarnation
        return deaths, suspicions // (size - 1)


def lossy(seeds: int, sizes: list[int]) -> None:
    """10% packet loss, with no failures."""
    for size in sizes:
        minutes = 60.0 if size < 50 else 10.0 if size < 200 else 5.0
        results = [run(_lossy(size, seed, minutes)) for seed in range(max(1, _seed_count(seeds, size) // 4))]
        deaths, suspicions = (sum(counts) for counts in zip(*results, strict=True))
        print(
            f"10 % loss at {size} nodes for {len(results)} × {minutes:g} min: {deaths} false deaths, "
            f"{suspicions} suspicions refuted",
            flush=True,
        )


async def _idle(size: int, minutes: float) -> tuple[float, float, int]:
    async with _cluster(size, 0) as cluster:
        await asyncio.sleep(60.0)
        hosts = [cluster.network.host(f"n{index}") for index in range(size)]
        bytes_before = sum(host.bytes_sent for host in hosts)
        packets_before = sum(host.datagrams_sent for host in hosts)
        await asyncio.sleep(minutes * 60)
        sent = sum(host.bytes_sent for host in hosts) - bytes_before
        packets = sum(host.datagrams_sent for host in hosts) - packets_before
        connections = sum(node.status.counters()["peer_connections"] for node in cluster.nodes)
        per_node = size * minutes * 60
        return sent / per_node, (sent + packets * IP_HEADERS_BYTES) / per_node, connections // 2


def idle(seeds: int, sizes: list[int]) -> None:
    """Measure an idle node's traffic, and the CPU time to simulate it."""
    for size in sizes:
        started = time.process_time()
        payload, on_the_wire, connections = run(_idle(size, 10.0))
        elapsed_s = time.process_time() - started
        print(
            f"idle at {size} nodes: {payload:.0f} B/s a node sent ({on_the_wire:.0f} with UDP and IP headers), "
            f"{connections} connections in all; 11 virtual minutes in {elapsed_s:.1f} s of processor time",
            flush=True,
        )


async def _split(size: int, seed: int) -> float:
    async with _cluster(size, seed) as cluster:
        half = size // 2
        for left in range(half):
            for right in range(half, size):
                cluster.network.cut(f"n{left}", f"n{right}")
        await asyncio.sleep(60.0)
        assert len(cluster.nodes[0].membership.in_ring()) == half - 1
        cluster.network.heal()
        return await cluster.wait_until(cluster.membership_converged, 120)


def split(seeds: int, sizes: list[int]) -> None:
    """Partition the cluster in half for 60 s, then time how long it takes until all members are alive everywhere."""
    for size in sizes:
        times = sorted(run(_split(size, seed)) for seed in range(_seed_count(seeds, size)))
        print(
            f"healed split at {size} nodes: whole after {times[len(times) // 2]:.1f} s (median), {times[-1]:.1f} s "
            f"(worst of {len(times)})",
            flush=True,
        )


async def _moved(size: int, seed: int, asleep_s: float) -> float:
    async with _cluster(size, seed, can_move=True) as cluster:
        await asyncio.sleep(10.0 + seed * 0.137)
        if asleep_s:
            cluster.network.suspend("n0")
            await asyncio.sleep(asleep_s)
        cluster.change_address(0)
        cluster.network.wake("n0")
        return await cluster.wait_until(lambda: cluster.membership_converged() and cluster.addresses_converged(), 120)


def moved(seeds: int, sizes: list[int]) -> None:
    """Time reconvergence after a device changes its address, either while running or while suspended."""
    for label, asleep_s in (("another address", 0.0), ("elsewhere after 600 s of sleep", 600.0)):
        for size in sizes:
            times = sorted(run(_moved(size, seed, asleep_s)) for seed in range(_seed_count(seeds, size)))
            print(
                f"{label} at {size} nodes: found after {times[len(times) // 2]:.1f} s (median), {times[-1]:.1f} s "
                f"(worst of {len(times)})",
                flush=True,
            )


def _seed_count(seeds: int, size: int) -> int:
    """Large clusters are slow to simulate."""
    return seeds if size < 50 else max(1, seeds // (4 if size < 200 else 10))


FIGURES: dict[str, Callable[[int, list[int]], None]] = {
    "killed": killed, "unplugged": unplugged, "lossy": lossy, "idle": idle, "split": split, "moved": moved
}  # fmt: skip


def main() -> None:
    """Read the command line, and measure."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cluster.membership", description=__doc__)
    parser.add_argument("figures", nargs="*", metavar="FIGURE", help=f"{', '.join(FIGURES)} (default: all)")
    parser.add_argument("--seeds", type=int, default=SEEDS, help=f"runs at 5 nodes, fewer at more (default: {SEEDS})")
    parser.add_argument("--nodes", type=int, nargs="+", default=[5, 50, 200])
    options = parser.parse_args()
    logging.disable()
    unknown = set(options.figures) - set(FIGURES)
    if unknown:
        parser.error(f"no figure {sorted(unknown)[0]!r}")
    for name in options.figures or FIGURES:
        FIGURES[name](options.seeds, options.nodes)


if __name__ == "__main__":
    main()
