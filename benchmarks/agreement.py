"""Measures the simulator's error by sending the same requests to real nodes and to simulated ones.

    python -m benchmarks.agreement [--seconds S] [--preset NAME]

Five node processes run an encoder preset on photographs, and a client calls them over HTTP. Five simulated nodes with
the same IDs, and therefore the same ring, then replay the requests. Their device profile is calibrated beforehand on
other images. The tests replace the preset with an encoder that sleeps.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path

import aiohttp
import numpy as np
from edgecache.encoder.presets import PRESETS
from edgecache.protocol.keys import digest_of
from edgecache.simulations.machines import virtual_time
from edgecache.simulations.machines.devices import DEVICES, DeviceProfile
from edgecache.simulations.machines.sleeping import MODEL_ENV_VAR
from edgecache.simulations.record import Outcome, RunRecord
from edgecache.simulations.replay import load_requests
from edgecache.simulations.results import measure
from edgecache.simulations.scenario import Scenario, apply_overrides
from edgecache.simulations.world import World
from PIL import Image

from benchmarks.images import BUNDLED
from tests.system.nodes import MODELLED, Nodes, RunningNode

ENCODE_S = 0.1
NODES = 5
# 8 MiB hold 54 ViT-B/16 entries. That is most of a node's working set, so some entries are evicted.
WORKLOAD = {"kind": "kiosks", "per_hour": 2 * 3600.0, "catalogue": 120, "exponent": 0.9, "overlap": 0.8}
MEMORY = "8MiB"
PACE_S = 3600 / (NODES * 7200.0)
_PAYLOAD = "application/vnd.edgecache.payload"
Send = Callable[[RunningNode, bytes], Awaitable[tuple[str, float]]]
_OUTCOMES = {"memory": Outcome.MEMORY, "peer": Outcome.PEER, "encoder": Outcome.ENCODER}


@dataclass(frozen=True)
class Side:
    """The results of the real or the simulated cluster."""

    shares: dict[str, float]
    mean_ms: float
    p50_ms: float
    p95_ms: float
    by_tier_ms: dict[str, float]


def scenario(seconds: float, seed: int, model: str) -> Scenario:
    """Return the scenario that both clusters run."""
    settings = {"workload": WORKLOAD, "devices": NODES, "hours": seconds / 3600, "memory": MEMORY, "policy": "lru",
                "link": "loopback", "device": "x86-mini-pc", "seed": seed, "model": model}  # fmt: skip
    return apply_overrides(Scenario(name="agreement"), settings)


def photograph(number: int) -> bytes:
    """Return a distinct VGA crop of one of the bundled photographs, as a JPEG."""
    paths, file = sorted(BUNDLED.glob("*.jpg")), io.BytesIO()
    offset, index = divmod(number, len(paths))
    with Image.open(paths[index]) as image:
        image.crop((*divmod(offset, 16), *image.size)).resize((640, 480)).save(file, "JPEG")
    return file.getvalue()


def real(plan: Scenario, nodes: Nodes, images: int) -> tuple[RunRecord, list[str], DeviceProfile]:
    """Run the workload on real nodes, and return the record, the node IDs and this machine's profile."""
    environment = {MODEL_ENV_VAR: f"{plan.model}:{ENCODE_S}"}
    encoder = ("--encoder", plan.model, "--encoder-threads", "1") if plan.model in PRESETS else MODELLED
    flags = (*encoder, "--memory", MEMORY, "--eviction", plan.policy, "--delegate", "never", "--no-mdns")
    first = nodes.start(*flags, environment=environment)
    running = [first, *(nodes.start(*flags, "--seed", first.peer, environment=environment) for _ in range(NODES - 1))]
    for node in running:
        node.until_members(plan.devices)
    ids = [node.get("/v1/cluster").json()["node"]["id"] for node in running]
    return asyncio.run(_run_requests(plan, running, ids, images))


async def _run_requests(
    plan: Scenario, running: list[RunningNode], ids: list[str], images: int
) -> tuple[RunRecord, list[str], DeviceProfile]:
    requests = load_requests(plan)
    count = int(requests.images.max()) + 1
    files = [photograph(number) for number in range(count + NODES + images)]
    requests = replace(requests, digests=[digest_of(file) for file in files])
    record = RunRecord(plan, requests, np.full(len(requests), Outcome.FAILED, np.int8), np.zeros(len(requests)))
    async with aiohttp.ClientSession(headers={"Accept": _PAYLOAD}) as session:

        async def send(node: RunningNode, image: bytes) -> tuple[str, float]:
            started = time.perf_counter()
            async with session.post(f"{node.url}/v1/features", data=image) as response:
                await response.read()
                assert response.status == 200, await response.text()
                return response.headers["EdgeCache-Source"], time.perf_counter() - started

        for node, file in zip(running, files[count:], strict=False):
            await send(node, file)  # Wait for the model to load.
        device = await _calibrate(plan.model, running, send, files[count + NODES :])

        async def request(number: int) -> None:
            node = running[int(requests.devices[number])]
            source, elapsed_s = await send(node, files[requests.images[number]])
            record.outcomes[number], record.latencies[number] = _OUTCOMES[source], elapsed_s

        started = time.perf_counter()
        tasks = []
        for number, at in enumerate(requests.times.tolist()):
            await asyncio.sleep(max(0.0, started + at - time.perf_counter()))
            tasks.append(asyncio.ensure_future(request(number)))
        await asyncio.gather(*tasks)
    return record, ids, device


async def _calibrate(model: str, running: list[RunningNode], send: Send, images: list[bytes]) -> DeviceProfile:
    """Build a device profile from the median latencies of memory hits, peer hits and misses.

    Requests are paced like the workload, because a CPU that never idles responds in half the time.
    """
    memory: list[float] = []
    peer: list[float] = []
    encoder: list[float] = []
    for number, image in enumerate(images):
        await asyncio.sleep(PACE_S)
        source, elapsed_s = await send(running[number % NODES], image)
        encoder.append(elapsed_s)
        assert source == "encoder"
        for node in running:
            for _ in range(2):
                await asyncio.sleep(PACE_S)
                source, elapsed_s = await send(node, image)
                (peer if source == "peer" else memory).append(elapsed_s)
    response_s = statistics.median(memory)
    # A fetch is a request and a response, and each is processed at both ends.
    message_s = max(0.0, statistics.median(peer) - response_s) / 4
    encode_s = statistics.median(encoder) - response_s - 4 * message_s
    return replace(DEVICES["x86-mini-pc"], name="this machine", encode_s={model: encode_s},
                   answer_s=response_s, message_s=message_s)  # fmt: skip


def simulated(record: RunRecord, ids: list[str], device: DeviceProfile) -> RunRecord:
    """Replay the requests of a real run on simulated nodes."""
    return virtual_time.run(World(record.scenario, record.requests, device=device, ids=ids).run())


def side(record: RunRecord) -> Side:
    """Summarize a run."""
    count = len(record.requests)
    shares = {tier: tier_count / count for tier, tier_count in measure.count_by_tier(record.outcomes).items()}
    tier_ms = {tier: record.latencies[record.outcomes == number] * 1000 for number, tier in enumerate(measure.TIERS)}
    p50, p95 = np.percentile(record.latencies, (50, 95)) * 1000
    by_tier = {tier: float(np.median(values)) for tier, values in tier_ms.items() if len(values)}
    return Side(shares, float(record.latencies.mean()) * 1000, float(p50), float(p95), by_tier)


def compare(seconds: float, seed: int, directory: Path, images: int = 10, model: str = "vit-b16") -> tuple[Side, Side]:
    """Return the real and the simulated results. `images` is the size of the calibration set."""
    plan, nodes = scenario(seconds, seed, model), Nodes(directory)
    try:
        record, ids, device = real(plan, nodes, images)
    finally:
        nodes.kill_all()
    return side(record), side(simulated(record, ids, device))


def main() -> None:
    """Print both, side by side."""
    parser = argparse.ArgumentParser(description="The same requests through real processes and the simulation.")
    parser.add_argument("--seconds", type=float, default=90.0)
    parser.add_argument("--preset", choices=PRESETS, default="dinov2-small")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        measured, simulation = compare(options.seconds, options.seed, Path(directory), model=options.preset)
    print("| | Real nodes | Simulation | Error |\n|---|--:|--:|--:|")
    for tier in _OUTCOMES:
        estimate, actual = simulation.shares[tier] * 100, measured.shares[tier] * 100
        print(f"| Served by {tier} | {actual:.1f}% | {estimate:.1f}% | {estimate - actual:+.1f} points |")
    for name in ("mean_ms", "p50_ms", "p95_ms"):
        estimate, actual = getattr(simulation, name), getattr(measured, name)
        print(
            f"| Latency, {name.removesuffix('_ms')} | {actual:.1f} ms | "
            f"{estimate:.1f} ms | {estimate / actual - 1:+.0%} |"
        )
    for tier in _OUTCOMES:
        estimate, actual = simulation.by_tier_ms[tier], measured.by_tier_ms[tier]
        print(f"| Median from {tier} | {actual:.1f} ms | {estimate:.1f} ms | {estimate / actual - 1:+.0%} |")


if __name__ == "__main__":
    main()
