"""Measures how evenly load is spread across nodes when some images are far more popular than others.

    python -m benchmarks.hot_keys [--nodes N] [--zipf S] [--requests N] [--seeds N]

Real nodes run on the simulated network in virtual time, and each receives its own Zipf-distributed requests. A node's
load is the number of requests that it serves for its clients and its peers. Peer requests are also shown separately.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import random

import numpy as np
from edgecache.protocol import messages
from edgecache.simulations.cluster import Cluster, ModeledEncoder
from edgecache.simulations.machines.virtual_time import run

NODES, ZIPF, REQUESTS, SEEDS = 8, 1.1, 40_000, 3
IMAGES = 5_000
ENTRY_BYTES = 1_100  # a small payload with its bookkeeping
PER_S = 20.0  # requests on each node


async def _load(nodes: int, zipf: float, requests: int, seed: int, share: float) -> tuple[list[int], list[int], int]:
    """Return each node's peer and total request counts, and the number of encodes, in the second half of the run."""
    memory_bytes = int(share * IMAGES * ENTRY_BYTES)
    async with Cluster(
        nodes, seed=seed, memory_bytes=memory_bytes, encoder=lambda index: ModeledEncoder(0.02)
    ) as cluster:
        rng = np.random.default_rng(seed)
        weights = np.arange(1, IMAGES + 1) ** -zipf
        images = rng.choice(IMAGES, requests, p=weights / weights.sum()).tolist()
        arrivals = random.Random(seed)
        peer_load, total_load = [0] * nodes, [0] * nodes
        for index, node in enumerate(cluster.nodes):
            respond = node.responder.respond

            def counting(peer, request, blob, respond=respond, index=index):  # type: ignore[no-untyped-def]
                peer_load[index] += isinstance(request, messages.Get | messages.Claim | messages.BatchGet)
                return respond(peer, request, blob)

            node.responder.respond = counting  # type: ignore[method-assign]
        in_flight: set[asyncio.Task[object]] = set()
        encodes = 0
        for number, image in enumerate(images):
            if number == requests // 2:
                peer_load[:], total_load[:] = [0] * nodes, [0] * nodes
                encodes = sum(node.stats.encodes for node in cluster.nodes)
            await asyncio.sleep(arrivals.expovariate(PER_S * nodes))
            index = arrivals.randrange(nodes)
            total_load[index] += 1
            name = b"%d" % image
            task = asyncio.ensure_future(cluster.nodes[index].lookup.get(cluster.key(name), name))
            in_flight.add(task)
            task.add_done_callback(in_flight.discard)
        await asyncio.gather(*in_flight)
        encodes = sum(node.stats.encodes for node in cluster.nodes) - encodes
        return peer_load, [own + peers for own, peers in zip(total_load, peer_load, strict=True)], encodes


def main() -> None:
    """Read the command line, and measure."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.hot_keys", description=__doc__)
    parser.add_argument("--nodes", type=int, default=NODES)
    parser.add_argument("--zipf", type=float, default=ZIPF)
    parser.add_argument("--requests", type=int, default=REQUESTS)
    parser.add_argument("--seeds", type=int, default=SEEDS)
    options = parser.parse_args()
    logging.disable()
    for share in (0.02, 0.1, 0.5):
        for seed in range(options.seeds):
            peer_load, total_load, encodes = run(_load(options.nodes, options.zipf, options.requests, seed, share))
            mean_peers, mean_all = sum(peer_load) / options.nodes, sum(total_load) / options.nodes
            print(
                f"memory for {share:.0%} of the images, seed {seed}: busiest node {max(total_load) / mean_all:.2f} "
                f"× the mean ({max(peer_load) / max(mean_peers, 1):.2f} × of what peers ask, "
                f"{mean_peers / mean_all:.0%} of all); {encodes} encodes",
                flush=True,
            )


if __name__ == "__main__":
    main()
