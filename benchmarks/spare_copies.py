"""Measures what it costs to evict spare copies first, against the same disk without that rule.

    python -m benchmarks.spare_copies [--only hits|cpu]

hits   Four simulated devices read a collection. A local hit is one from the device's own memory or disk.
cpu    One of four nodes writes small entries to a full disk in memory, so that each write evicts one.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import random
import statistics
import time

import numpy as np
from edgecache.node.tiers.disk.disk_store import DiskStore
from edgecache.node.tiers.disk.executors import InlineExecutor
from edgecache.node.tiers.tier import Role
from edgecache.protocol import payload as payloads
from edgecache.protocol.features import Source
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.consistency.fleet import Fleet
from edgecache.simulations.consistency.numbered import numbered_key, numbered_payload
from edgecache.simulations.machines.memory_directory import MemoryDirectory
from edgecache.simulations.machines.virtual_time import run

from .report import Table

DEVICES = 4
DISK_BYTES, MEMORY_BYTES = 16 << 20, 2 << 20
FEATURES = np.random.default_rng(0).standard_normal((64, 384), np.float32)
READS_PER_ENTRY, ZIPF_EXPONENT = 4, 0.9
DISK_ENTRIES, WRITES, ROUNDS = 50_000, 2000, 5


async def measure_hits(fill: float, *, is_skewed: bool, has_rule: bool) -> tuple[float, float]:
    """Return the share of local hits in the second half of the reads, and the share of the entries that remain."""
    rng = random.Random(0)
    entry_bytes = payloads.encode(FEATURES, numbered_key(0)).nbytes
    keys = [numbered_key(number) for number in range(int(fill * DEVICES * DISK_BYTES / entry_bytes / 2))]
    weights = [rank**-ZIPF_EXPONENT for rank in range(1, len(keys) + 1)] if is_skewed else None
    fleet = Fleet(DEVICES, disk_bytes=dict.fromkeys(range(DEVICES), DISK_BYTES), memory_bytes=MEMORY_BYTES)
    async with fleet.cluster as cluster:
        nodes = {node.id: node for node in cluster.nodes}
        for node in () if has_rule else cluster.nodes:
            node.store.disk.tier.role_rules.clear()
        for key in rng.sample(keys, len(keys)):
            owner = nodes[cluster.nodes[0].ring().holders(key.packed)[0]]
            await owner.writes.put(payloads.encode(FEATURES, key), is_fill=True)
        await asyncio.sleep(30)
        are_local = []
        reads = rng.choices(keys, weights, k=READS_PER_ENTRY * DEVICES * len(keys))
        for node, key in zip(itertools.cycle(cluster.nodes), reads):
            found = await node.lookup.get(key)
            are_local.append(found is not None and found.source is not Source.PEER)
            await asyncio.sleep(0.005)
        are_kept = [any(key.packed in node.store for node in cluster.nodes) for key in keys]
    return statistics.mean(are_local[len(are_local) // 2 :]), statistics.mean(are_kept)


async def measure_cpu() -> list[list[str]]:
    """Return the CPU time of a write that evicts, for disks with different contents."""
    count = DISK_ENTRIES + ROUNDS * WRITES
    async with Cluster(DEVICES, memory_bytes=1 << 30, encoder=lambda index: None) as cluster:
        nodes, me = {node.id: node for node in cluster.nodes}, cluster.nodes[0]
        await asyncio.sleep(30)
        keys: dict[Role, list[bytes]] = {role: [] for role in Role}
        for key in map(numbered_key, itertools.count()):
            holders = me.ring().holders(key.packed)
            if me.id in holders:
                keys[Role.REPLICA].append(key.packed)
            elif len(keys[Role.SPARE]) < count // 2:
                keys[Role.SPARE].append(key.packed)
                nodes[holders[0]].store.put(numbered_payload(key, 0))
            elif len(keys[Role.COPY]) < count:
                keys[Role.COPY].append(key.packed)
            else:
                break
        await asyncio.sleep(30)
        contents = {"Only replicas": keys[Role.REPLICA]}
        for name, role in ("Half spare copies", Role.SPARE), ("Half copies that no replica lists", Role.COPY):
            assert me.placement.role_of(keys[role][0]) is role
            contents[name] = list(itertools.chain(*zip(keys[Role.REPLICA], keys[role], strict=False)))
        rows = []
        for name, mixed in contents.items():
            times_s = [await _time_writes(mixed[:count], rules) for rules in ([], [me.placement.role_of])]
            rows.append([name, *(f"{1e6 * time_s:.0f} µs" for time_s in times_s)])
        return rows


async def _time_writes(keys: list[bytes], rules: list) -> float:
    now, data = asyncio.get_running_loop().time, numbered_payload(numbered_key(0), 0).data
    disk = DiskStore(MemoryDirectory, 64 << 20, threads=InlineExecutor(), entries_max=DISK_ENTRIES, now=now)
    disk.role_rules += rules
    disk.start()
    await disk.ready()
    times_s = []
    for start in range(0, len(keys), WRITES):
        began = time.process_time()
        for key in keys[start : start + WRITES]:
            disk.put(key, data)
        await disk.flush()
        times_s.append((time.process_time() - began) / WRITES)
    assert disk.evictions == ROUNDS * WRITES
    await disk.close()
    return statistics.median(times_s[-ROUNDS:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", choices=["hits", "cpu"])
    only = parser.parse_args().only
    if only != "cpu":
        rows = []
        for fill, is_skewed in itertools.product([0.5, 0.8], [False, True]):
            results = [run(measure_hits(fill, is_skewed=is_skewed, has_rule=each)) for each in (False, True)]
            cells = [f"{hits:.1%} / {kept:.1%}" for hits, kept in results]
            rows.append([f"{fill:.0%}", "Zipf" if is_skewed else "Uniform", *cells])
        print(Table("Local hits / entries kept", ["Replicas fill", "Reads", "LRU", "Spare first"], rows).markdown())
    if only != "hits":
        print(Table("CPU time per write that evicts", ["Disk", "LRU", "Spare first"], run(measure_cpu())).markdown())


if __name__ == "__main__":
    main()
