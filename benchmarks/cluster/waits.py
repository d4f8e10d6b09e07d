"""Measures the latency of a get with an image, in units of one encode, under network faults in virtual time.

    python -m benchmarks.cluster.waits [--seeds N] [--gets N] [--encode-ms MS] [FAULT ...]

Five real nodes run on the simulated network (`edgecache.simulations`), with 151 KB of features per image. Each healthy
node receives sequential requests, drawn from half as many images as there are gets, as when people walk from camera to
camera. The fault starts undetected before the first get and persists. Each result covers all gets of all seeds, and the
same seeds give the same results on every machine.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace

from edgecache.protocol.features import Source
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import LINKS, Link
from edgecache.simulations.machines.modeled import DeviceEncoder, FeatureModel
from edgecache.simulations.machines.virtual_time import run

NODES = 5
SEEDS = 10
GETS = 2000
ENCODE_MS = 60.0
WARM_GETS = 4  # Each node encodes these before the measurement, to learn its encoder's latency.
GAP_S = 0.05  # The mean pause between sequential gets on a node.
LOSSY = replace(LINKS["lan"], name="lossy", jitter_s=0.002, loss=1 - 0.9**0.5)  # 10% over both ends.


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault, and the nodes that receive requests during it."""

    inject: Callable[[Cluster], None]
    targets: Sequence[int] = range(NODES)
    link: Link = LINKS["lan"]


def _no_fault(cluster: Cluster) -> None:
    pass


def _split(cluster: Cluster) -> None:
    for one in ("n0", "n1"):
        for other in ("n2", "n3", "n4"):
            cluster.network.cut(one, other)


def _combined_faults(cluster: Cluster) -> None:
    cluster.network.freeze("n1")
    cluster.network.slow_down("n2", 0.3)


FAULTS: Mapping[str, Fault] = {
    "none": Fault(_no_fault),
    "one stopped": Fault(lambda cluster: cluster.network.freeze("n1"), (0, 2, 3, 4)),
    "one 300 ms slow": Fault(lambda cluster: cluster.network.slow_down("n1", 0.3), (0, 2, 3, 4)),
    "10 % loss": Fault(_no_fault, link=LOSSY),
    "split": Fault(_split),
    "all but the split": Fault(_combined_faults, (0, 3, 4), LOSSY),
}


@dataclass(slots=True)
class Waits:
    """The latency of each get, by source."""

    by_source: dict[Source, list[float]] = field(default_factory=dict)
    encodes: int = 0
    images: int = 0

    def add(self, source: Source, seconds: float) -> None:
        """Record one get."""
        self.by_source.setdefault(source, []).append(seconds)

    def quantile(self, share: float, sources: Sequence[Source] = tuple(Source)) -> float:
        """Return a latency quantile of the gets served by `sources`."""
        seconds = sorted(latency for source in sources for latency in self.by_source.get(source, ()))
        return seconds[min(int(share * len(seconds)), len(seconds) - 1)] if seconds else 0.0

    def count(self, source: Source) -> int:
        """Return the number of gets served by `source`."""
        return len(self.by_source.get(source, ()))


async def measure(fault: Fault, seed: int, gets: int, encode_s: float, waits: Waits) -> None:
    """Run one seed and add its latencies to `waits`."""
    rng = random.Random(f"{seed}:waits")
    model = FeatureModel(197, 768)
    cluster = Cluster(
        NODES,
        seed=seed,
        memory_bytes=512 * 1024 * 1024,
        encoder=lambda index: DeviceEncoder(model, encode_s),
        link=lambda index: fault.link,
    )
    async with cluster:
        for index in range(NODES):
            for number in range(WARM_GETS):
                await _get(cluster, model, index, b"warm %d %d" % (index, number))
        fault.inject(cluster)
        images = gets // 2
        requests = [(rng.choice(fault.targets), rng.randrange(images)) for _ in range(gets)]
        before = _count_encodes(cluster)

        async def run_client(index: int) -> None:
            for node, number in requests:
                if node == index:
                    source, seconds = await _get(cluster, model, index, b"image %d" % number)
                    waits.add(source, seconds)
                    await asyncio.sleep(GAP_S * rng.expovariate(1.0))

        await asyncio.gather(*(run_client(index) for index in fault.targets))
        waits.encodes += _count_encodes(cluster) - before
        waits.images += len({number for _, number in requests})


async def _get(cluster: Cluster, model: FeatureModel, index: int, image: bytes) -> tuple[Source, float]:
    loop = asyncio.get_running_loop()
    started = loop.time()
    found = await cluster.nodes[index].lookup.find_and_count(cluster.key(image), image)
    assert found is not None
    assert model.matches(found.payload, cluster.key(image).digest)
    return found.source, loop.time() - started


def _count_encodes(cluster: Cluster) -> int:
    return sum(len(encoder.encoded) for encoder in cluster.encoders if encoder is not None)


def main() -> None:
    """Print a table with one row per fault, in units of one encode."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, default=SEEDS)
    parser.add_argument("--gets", type=int, default=GETS, help="for each seed")
    parser.add_argument("--encode-ms", type=float, default=ENCODE_MS)
    parser.add_argument("faults", nargs="*", metavar="FAULT", help=f"of {', '.join(FAULTS)}".replace("%", "%%"))
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    encode_s = options.encode_ms / 1000
    print("| fault | p50 | p99 | slowest | where encoded: p50, p99 | from peers: p50, p99 | encodes for images |")
    print("|---|---|---|---|---|---|---|")
    for name in options.faults or FAULTS:
        waits = Waits()
        for seed in range(options.seeds):
            run(measure(FAULTS[name], seed, options.gets, encode_s, waits))
        cells = [
            f"{waits.quantile(share, sources) / encode_s:.3f}"
            for sources in (tuple(Source), (Source.ENCODER,), (Source.PEER,))
            for share in ((0.5, 0.99, 1.0) if len(sources) > 1 else (0.5, 0.99))
        ]
        print(
            f"| {name} | {cells[0]} | **{cells[1]}** | {cells[2]} | {cells[3]}, {cells[4]} | {cells[5]}, {cells[6]} "
            f"| {waits.encodes} for {waits.images} |",
            flush=True,
        )


if __name__ == "__main__":
    main()
