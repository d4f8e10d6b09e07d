"""Measures the directory's bandwidth, memory, CPU time, false positive rate and convergence time.

    python -m benchmarks.directory [--keys N] [--nodes N] [FIGURE ...]

`told`, `join` and `change` run real nodes on the simulated network in virtual time, so their bytes and seconds are the
same on every machine. CPU times are not.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import random
import statistics
import time
from array import array
from collections.abc import Callable
from dataclasses import replace
from itertools import count

from edgecache.node.directory.directory import Directory
from edgecache.node.directory.fingerprint_set import FingerprintSet
from edgecache.node.directory.journal import Journal
from edgecache.node.discovery.prober import PROBE_INTERVAL_S
from edgecache.protocol import fingerprints
from edgecache.protocol.datagrams import DirectoryUpdate
from edgecache.protocol.messages import Keys
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.virtual_time import run

KEYS, NODES = 50_000, 32
CHANGES_PER_S = (0.1, 1.0, 10.0)
LOOKUPS = 20_000
LIST_CHANGES = 1_000
ABSENT_KEYS = 1_000_000


def _key(rng: random.Random) -> bytes:
    return rng.randbytes(64)


def _make_directory(keys: int, nodes: int) -> tuple[Directory, list[bytes]]:
    """Return a directory of `nodes` - 1 peers with `keys` keys each, and a sample of the keys."""
    rng = random.Random(7)
    directory = Directory("me", Journal("boot", lambda key: False))
    known = []
    for number in range(nodes - 1):
        held = [_key(rng) for _ in range(keys)]
        known += held[:100]
        listed = array("I", sorted({fingerprints.fingerprint(key) for key in held}))
        directory.apply_update(f"n{number}", DirectoryUpdate((number + 1) << 40, 0), nodes)
        directory.apply_response(
            f"n{number}", Keys(0, ((number + 1) << 40) + 1, len(listed), 0), fingerprints.pack(listed)
        )
    return directory, known


def lookup(keys: int, nodes: int) -> None:
    """Measure the CPU time and false positive rate of a lookup."""
    directory, known = _make_directory(keys, nodes)
    rng = random.Random(8)
    for label, queries in (("held by one", known), ("held by none", [_key(rng) for _ in range(LOOKUPS)])):
        started = time.process_time()
        for key in queries:
            directory.holders(key)
        each_us = (time.process_time() - started) / len(queries) * 1e6
        print(f"lookup of a key {label}, {nodes - 1} lists of {keys:,}: {each_us:.1f} µs of processor time")
    absent = ABSENT_KEYS // 10
    false_hits = sum(len(directory.holders(_key(rng))) for _ in range(absent))
    expected = directory.entries / 2**fingerprints.FINGERPRINT_BITS
    print(
        f"false positives: {false_hits} in {absent:,} lookups of keys that nobody holds, "
        f"{100 * false_hits / absent:.3f} % "
        f"({100 * expected:.3f} % expected; {100 * expected / (nodes - 1):.4f} % for each list)"
    )


def lists(keys: int, nodes: int) -> None:
    """Measure a key list's size on the wire and in memory, and the time to pack and unpack it."""
    rng = random.Random(9)
    held = {_key(rng) for _ in range(keys)}
    journal = Journal("boot", held.__contains__)
    started = time.process_time()
    for key in held:
        journal.mark_dirty(key)
    journal.flush()
    touched_s = time.process_time() - started
    started = time.process_time()
    response, blob = journal.build_response(0)
    packed_s = time.process_time() - started
    started = time.process_time()
    fingerprints.unpack(response.added, blob)
    unpacked_s = time.process_time() - started
    print(
        f"a list of {keys:,} keys: {len(blob):,} bytes on the wire, {8 * len(blob) / keys:.2f} bits a key; in memory "
        f"{fingerprints.FINGERPRINT_BYTES} bytes a key; {packed_s * 1e3:.1f} ms to make, {unpacked_s * 1e3:.1f} ms to "
        f"read, {touched_s / keys * 1e6:.2f} µs for each key that comes"
    )


def copies(keys: int, nodes: int) -> None:
    """Measure the time to add one key to a peer's list and remove another, for short and long lists."""
    rng = random.Random(13)
    for size in (1_000, 16_000, keys):
        held = FingerprintSet()
        held.replace(array("I", sorted({rng.getrandbits(32) for _ in range(size)})))
        existing = list(held.fingerprints())
        rng.shuffle(existing)
        changes = [([rng.getrandbits(32)], [old]) for old in existing[:LIST_CHANGES]]
        started = time.process_time()
        for added, removed in changes:
            held.update(added, removed)
        each_us = (time.process_time() - started) / (2 * len(changes)) * 1e6
        print(f"a copy of a list of {size:,} keys: {each_us:.2f} µs of processor time for each change")


async def _fill(cluster: Cluster, keys: int) -> list[set[bytes]]:
    """Give every node `keys` keys without payloads, and return each node's keys."""
    rng = random.Random(10)
    held: list[set[bytes]] = []
    for node in cluster.nodes:
        stored = {_key(rng) for _ in range(keys)}
        node.directory.journal._is_stored = stored.__contains__
        for key in stored:
            node.directory.journal.mark_dirty(key)
        held.append(stored)
    return held


def _has_converged(cluster: Cluster) -> bool:
    versions = [(node.id, node.directory.journal.flush()) for node in cluster.nodes]
    return all(
        node.directory.version_of(id) == version for node in cluster.nodes for id, version in versions if id != node.id
    )


async def _join(keys: int, nodes: int) -> None:
    async with Cluster(nodes, encoder=lambda index: None) as cluster:
        await _fill(cluster, keys)
        before = cluster.network.bytes_sent
        elapsed_s = await cluster.wait_until(lambda: _has_converged(cluster), 20.0 * nodes)
        sent = cluster.network.bytes_sent - before
        each = nodes * (nodes - 1) * keys
        print(
            f"{nodes} nodes that hold {keys:,} keys each from one moment on: all told after {elapsed_s:.0f} s "
            f"(bound: {2 * (nodes - 1) * PROBE_INTERVAL_S:.0f}), "
            f"{sent / each:.2f} bytes for each key and node that learnt it, "
            f"{sent / nodes / elapsed_s:,.0f} B/s a node"
        )


def join(keys: int, nodes: int) -> None:
    """Measure the initial synchronization of all nodes."""
    run(_join(keys, nodes))


async def _steady(keys: int, nodes: int, changes_per_s: float, seconds: float) -> None:
    async with Cluster(nodes, encoder=lambda index: None) as cluster:
        held = await _fill(cluster, keys)
        await cluster.wait_until(lambda: _has_converged(cluster), 20.0 * nodes)
        await asyncio.sleep(10.0)
        idle_before = cluster.network.bytes_sent
        await asyncio.sleep(60.0)
        idle = (cluster.network.bytes_sent - idle_before) / 60 / nodes
        rng = random.Random(11)
        before, changes = cluster.network.bytes_sent, 0
        deadline = asyncio.get_running_loop().time() + seconds
        while asyncio.get_running_loop().time() < deadline:
            await asyncio.sleep(rng.expovariate(changes_per_s * nodes / 2))
            node = rng.randrange(nodes)
            new, old = _key(rng), next(iter(held[node]))  # Add one key and remove another.
            held[node].add(new)
            held[node].discard(old)
            for key in (new, old):
                cluster.nodes[node].directory.journal.mark_dirty(key)
            changes += 2
        sent = (cluster.network.bytes_sent - before) / seconds / nodes
        print(
            f"{nodes} nodes, {keys:,} keys each, {changes_per_s:g} changes a second on each: {sent:,.0f} B/s a node, "
            f"of which {idle:.0f} when idle; {(sent - idle) * seconds * nodes / changes / (nodes - 1):.1f} bytes for "
            "each change and node that learnt it",
            flush=True,
        )


def steady_state(keys: int, nodes: int) -> None:
    """Measure the traffic while keys are added and removed."""
    for changes_per_s in CHANGES_PER_S:
        run(_steady(keys, nodes, changes_per_s, 120.0))


async def _changes(nodes: int, link: str, loss: float, times: int) -> list[float]:
    lossy = replace(LINKS[link], loss=1 - (1 - loss) ** 0.5)
    async with Cluster(nodes, encoder=lambda index: None, link=lambda index: lossy) as cluster:
        held = await _fill(cluster, 100)
        await cluster.wait_until(lambda: _has_converged(cluster), 60.0 * nodes)
        rng, timings = random.Random(12), []
        for _, number in zip(range(times), count(), strict=False):
            node = cluster.nodes[number % nodes]
            await asyncio.sleep(rng.uniform(0.0, 5.0))
            key = _key(rng)
            held[number % nodes].add(key)
            node.directory.journal.mark_dirty(key)
            version, started = node.directory.journal.flush(), asyncio.get_running_loop().time()
            waiting = [other for other in cluster.nodes if other is not node]
            while waiting:
                await asyncio.sleep(0.05)
                now = asyncio.get_running_loop().time()
                timings += [now - started for other in waiting if other.directory.version_of(node.id) >= version]
                waiting = [other for other in waiting if other.directory.version_of(node.id) < version]
        return sorted(timings)


def change(keys: int, nodes: int) -> None:
    """Measure how long a change takes to reach the other nodes."""
    for size in sorted({2, 8, nodes}):
        for loss in (0.0, 0.1):
            timings = run(_changes(size, "lan", loss, 40))
            print(
                f"a change at {size} nodes, {100 * loss:.0f} % of datagrams lost: another knows it after "
                f"{statistics.mean(timings):.1f} s on average, {timings[int(0.99 * len(timings))]:.1f} s (p99), "
                f"{timings[-1]:.1f} s (worst of {len(timings)}); "
                f"bound without loss {2 * (size - 1) * PROBE_INTERVAL_S:.0f} s",
                flush=True,
            )


FIGURES: dict[str, Callable[[int, int], None]] = {
    "lists": lists, "copies": copies, "lookup": lookup, "change": change, "join": join, "told": steady_state
}  # fmt: skip


def main() -> None:
    """Read the command line, and measure."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.directory", description=__doc__)
    parser.add_argument("figures", nargs="*", metavar="FIGURE", help=f"{', '.join(FIGURES)} (default: all)")
    parser.add_argument("--keys", type=int, default=KEYS, help=f"keys on each node (default: {KEYS})")
    parser.add_argument("--nodes", type=int, default=NODES, help=f"nodes (default: {NODES})")
    options = parser.parse_args()
    logging.disable()
    unknown = set(options.figures) - set(FIGURES)
    if unknown:
        parser.error(f"no figure {sorted(unknown)[0]!r}")
    for name in options.figures or FIGURES:
        FIGURES[name](options.keys, options.nodes)


if __name__ == "__main__":
    main()
