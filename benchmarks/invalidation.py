"""Measures how quickly an invalidation or a delete reaches all nodes, with and without a partition.

    python -m benchmarks.invalidation [--seeds N] [--loss SHARE]

Real nodes run on the simulated network (`edgecache.simulations`) in virtual time, so the same seeds give the same
results on every machine.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import numpy as np
from edgecache.node.node import Node
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.virtual_time import run

SIZES = (5, 50)
SPLIT_S = 60.0
OLD = EncoderIdentity.declared("mine", "1")
IMAGE = b"i" * 32


def _knows_version(node: Node) -> bool:
    return not node.versions.table.is_current(OLD)


def _knows_removal(node: Node) -> bool:
    return node.order.stamp_of(FeatureKey(IMAGE, OLD)) > 0


def _all(check: Callable[[Node], bool], cluster: Cluster) -> bool:
    return all(map(check, cluster.nodes))


async def _invalidate_and_delete(node: Node) -> None:
    await asyncio.gather(node.invalidator.invalidate("mine", "2"), node.writes.delete([IMAGE]))


async def _spread(size: int, seed: int, loss: float, split: bool) -> tuple[float, float]:
    """Return the seconds until all nodes know of the invalidation and of the delete, from the start or the heal."""
    link = replace(LINKS["lan"], loss=1 - (1 - loss) ** 0.5)
    async with Cluster(size, seed=seed, encoder=lambda index: None, link=lambda index: link) as cluster:
        payload = payloads.encode(np.ones((2, 4), np.float32), FeatureKey(IMAGE, OLD))
        for node in cluster.nodes:
            node.store.put(payload)
        await asyncio.sleep(10.0 + seed * 0.137)
        if split:
            for left in range(size // 2):
                for right in range(size // 2, size):
                    cluster.network.cut(f"n{left}", f"n{right}")
            await asyncio.sleep(SPLIT_S / 2)
            await _invalidate_and_delete(cluster.nodes[0])
            await asyncio.sleep(SPLIT_S / 2)
            assert not any(_knows_version(node) or _knows_removal(node) for node in cluster.nodes[size // 2 :])
            cluster.network.heal()
            task = None
        else:
            task = asyncio.ensure_future(_invalidate_and_delete(cluster.nodes[0]))
        timings = await asyncio.gather(*(cluster.wait_until(partial(_all, check, cluster), 120) for check in CHECKS))
        if task is not None:
            await task
        assert not any(payload.key.packed in node.store for node in cluster.nodes)
        return timings[0], timings[1]


CHECKS: tuple[Callable[[Node], bool], ...] = (_knows_version, _knows_removal)


def main() -> None:
    """Read the command line, and measure."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.invalidation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=10, help="runs for each line (default: 10)")
    parser.add_argument("--loss", type=float, default=0.0, help="share of packets lost (default: 0)")
    options = parser.parse_args()
    logging.disable()
    for size in SIZES:
        for split in (False, True):
            times = [run(_spread(size, seed, options.loss, split)) for seed in range(options.seeds)]
            since = f"after the end of a {SPLIT_S:g} s split" if split else "after it was made"
            for label, timings in zip(("invalidation", "removal"), zip(*times, strict=True), strict=True):
                ordered = sorted(timings)
                print(
                    f"{label} known to all of {size} nodes {since}: {ordered[len(timings) // 2]:.2f} s (median), "
                    f"{ordered[-1]:.2f} s (worst of {len(timings)})",
                    flush=True,
                )


if __name__ == "__main__":
    main()
