"""Measures requests and latency per put on a simulated LAN, in virtual time.

    python -m benchmarks.writes [--nodes 5 50 200]

The file also runs against release bdd5839, which has no fills. Virtual time covers the network but not the CPU.
"""

import argparse
import asyncio
import inspect
import logging
import statistics
from unittest.mock import patch

import numpy as np
from edgecache.common.network.peer_connection import PeerConnection
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines import virtual_time

PUTS = 100
PAUSE_S = 0.02
SHAPE = 257, 384  # That of dinov2-small. Only the size matters to the network.
ENCODER = EncoderIdentity.declared("bench", "1")


async def measure(node, label, keys, rng, **options):
    now, latencies_ms = asyncio.get_running_loop().time, []
    with patch.object(PeerConnection, "request", autospec=True, side_effect=PeerConnection.request) as request:
        for number in range(PUTS):
            key = FeatureKey(digest_of(f"{keys} {number}".encode()), ENCODER)
            started = now()
            await node.writes.put(payloads.encode(rng.standard_normal(SHAPE, np.float32), key), **options)
            latencies_ms.append(1000 * (now() - started))
            await asyncio.sleep(PAUSE_S)
    print(
        f"  {label:24} {request.call_count / PUTS:6.1f} requests per put, "
        f"median {statistics.median(latencies_ms):.2f} ms, "
        f"{sum(latency > 100 for latency in latencies_ms)} of {PUTS} above 100 ms",
        flush=True,
    )


async def run(size):
    print(f"{size} nodes")
    async with Cluster(size, encoder=lambda index: None) as cluster:
        node, rng = cluster.nodes[0], np.random.default_rng(0)
        await node.encoders.announce(ENCODER, SHAPE[1])
        await asyncio.sleep(20)
        await measure(node, "first put", "put", rng)
        await measure(node, "overwrite", "put", rng)
        if "is_fill" in inspect.signature(node.writes.put).parameters:
            await measure(node, "fill", "fill", rng, is_fill=True)
        cluster.network.freeze("n1")
        await measure(node, "overwrite, 1 member hung", "put", rng)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=[5, 50, 200])
    logging.getLogger("edgecache").setLevel(logging.CRITICAL)
    for size in parser.parse_args().nodes:
        virtual_time.run(run(size))
