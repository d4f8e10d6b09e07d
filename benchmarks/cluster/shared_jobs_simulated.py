"""Measures how much sooner a folder is indexed by several devices, with real nodes and their window on virtual time.

    python -m benchmarks.cluster.shared_jobs_simulated

A speed-up compares the whole job with the same job on one small device alone. Encode times vary as on a busy machine.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from edgecache.common.concurrency_window import SlidingWindow
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.modeled import DeviceEncoder, FeatureModel, sample_encode_times
from edgecache.simulations.machines.virtual_time import run

from benchmarks.support.report import Table

TIMEOUT_S = 30.0
JOBS = {
    "2 devices": ([1] * 2, 1, 400),
    "4 devices": ([1] * 4, 1, 400),
    "8 devices": ([1] * 8, 1, 400),
    "8 four-core devices": ([1] * 8, 4, 1000),
    "3 small devices and a 5× server, from the server": ([0.2, 1, 1, 1], 1, 400),
    "The same, from a small device": ([1, 0.2, 1, 1], 1, 400),
}


@asynccontextmanager
async def start_fleet(*encode_s: float | None, lanes: int = 1, **options: Any) -> AsyncIterator[Cluster]:
    """Start a keyed cluster whose devices have encoded nothing yet. Devices that join later are like the last."""
    model = FeatureModel(4, 8)

    def create_encoder(index: int) -> DeviceEncoder | None:
        if (each_s := encode_s[min(index, len(encode_s) - 1)]) is None:
            return None
        return DeviceEncoder(model, each_s, lanes=lanes, times_s=sample_encode_times(each_s, 0, index))

    async with Cluster(len(encode_s), encoder=create_encoder, **{"is_secured": True, **options}) as cluster:
        yield cluster


async def put_folder(cluster: Cluster, device: int, count: int, *, nbytes: int = 16, name: bytes = b"album") -> float:
    """Index `count` images as `edgecache put` does, and return the seconds that it took."""
    lookup, window, now = cluster.nodes[device].lookup, SlidingWindow(), asyncio.get_running_loop().time

    async def put(number: int) -> None:
        image = (b"%s %d" % (name, number)).ljust(nbytes)
        key, began, size = cluster.key(image), now(), window.size
        found = await asyncio.wait_for(lookup.find_and_count(key, image, is_bulk=True), TIMEOUT_S)
        assert found.payload.key == key
        expected_s = (now() - began) * window.size / size
        window.adapt(lookup.misses.suggest_window(key.encoder.digest), timeout_share=expected_s / TIMEOUT_S)

    started_at = now()
    async for _ in window.map(put, range(count), lambda number: nbytes):
        pass
    return now() - started_at


def count_encodes(cluster: Cluster) -> list[int]:
    return [0 if encoder is None else len(encoder.encoded) for encoder in cluster.encoders]


async def measure_speedup(encode_s: Sequence[float], lanes: int, count: int) -> tuple[float, float]:
    """Return the speed-up of a job on the first device, and its encodes per image."""
    async with start_fleet(max(encode_s), lanes=lanes) as cluster:
        alone_s = await put_folder(cluster, 0, count)
    async with start_fleet(*encode_s, lanes=lanes) as cluster:
        return alone_s / await put_folder(cluster, 0, count), sum(count_encodes(cluster)) / count


def main() -> None:
    rows = []
    for name, (encode_s, lanes, count) in JOBS.items():
        speedup, encodes = run(measure_speedup(encode_s, lanes, count))
        ideal = sum(max(encode_s) / each_s for each_s in encode_s)
        rows.append([name, f"{count:,}", f"{ideal:g}", f"{speedup:.1f}", f"{encodes:.2f}"])
    print(Table("A folder", ("Fleet", "Images", "Ideal", "Speed-up", "Encodes per image"), rows).markdown())


if __name__ == "__main__":
    main()
