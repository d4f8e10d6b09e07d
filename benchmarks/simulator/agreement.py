"""Measures the simulator's error by sending the same requests to real nodes and to simulated ones.

    python -m benchmarks.simulator.agreement [--seconds S] [--preset NAME]
        [--only tokens|pooled|function|sites|helper|radio]

Five node processes run an encoder preset on photographs, and a client calls them over HTTP. Five simulated nodes with
the same IDs, and therefore the same ring, then replay the requests. Their device profile is calibrated beforehand on
other images. The tests replace the preset with an encoder that sleeps.

Two clusters of three nodes store small entries in a small memory: pooled vectors, and the results of a cached
function, which vary in size. Their access logs are replayed as a user would, without a model or the nodes' IDs.

Finally, two sites share a bucket (`agreement_sites.py`), and slow devices use a faster helper (`agreement_helper.py`).
Six devices also share an emulated radio, which needs root (`agreement_radio.py`).
"""

from __future__ import annotations

import argparse
import asyncio
import io
import os
import statistics
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import aiohttp
import edgecache
import numpy as np
from edgecache.encoder.presets import PRESETS
from edgecache.node.peers.work_sharing.offer_table import DelegationPolicy
from edgecache.protocol.keys import digest_of
from edgecache.simulations.machines import virtual_time
from edgecache.simulations.machines.devices import DEVICES, DeviceProfile
from edgecache.simulations.machines.models import POOLED
from edgecache.simulations.machines.sleeping import MODEL_ENV_VAR
from edgecache.simulations.record import Outcome, RunRecord
from edgecache.simulations.replay import fit_to_log, load_requests
from edgecache.simulations.results import measure
from edgecache.simulations.scenario import Scenario, apply_overrides
from edgecache.simulations.workloads.requests import Requests
from edgecache.simulations.world import World, simulate
from PIL import Image

from benchmarks.support.images import BUNDLED
from tests.system.nodes import MODELLED, Nodes, RunningNode

from .agreement_helper import compare_helper
from .agreement_radio import RADIOS, compare_radio
from .agreement_sites import compare_sites

ENCODE_S = 0.1
NODES = 5
# 8 MiB hold 54 ViT-B/16 entries. That is most of a node's working set, so some entries are evicted.
WORKLOAD = {"kind": "kiosks", "per_hour": 2 * 3600.0, "catalogue": 120, "exponent": 0.9, "overlap": 0.8}
MEMORY = "8MiB"
PACE_S = 3600 / (NODES * 7200.0)
# The smallest memory that a node accepts holds about 450 pooled vectors, so it takes many images to fill a cluster.
SMALL_WORKLOAD = {**WORKLOAD, "per_hour": 10 * 3600.0, "catalogue": 2000, "exponent": 0.8, "overlap": 1.0}
SMALL_MEMORY, SMALL_NODES = "1MiB", 3
SMALL_KINDS = ("pooled", "function")
FUNCTION_S = 0.05
POINTS_MAX = 3.0
LATENCY_ERROR_MAX = 0.2
RADIO_POINTS_MAX = 5.0
RADIO_LATENCY_ERROR_MAX = 0.35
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


@dataclass(frozen=True)
class Calibration:
    """The median latencies of memory hits, peer hits and misses on idle real nodes."""

    memory_s: float
    peer_s: float
    miss_s: float


def scenario(seconds: float, seed: int, model: str) -> Scenario:
    """Return the scenario that both clusters run."""
    settings = {"workload": WORKLOAD, "devices": NODES, "hours": seconds / 3600, "memory": MEMORY, "policy": "lru",
                "link": "loopback", "device": "x86-mini-pc", "seed": seed, "model": model, "disk": 0}  # fmt: skip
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
    record, calibration = asyncio.run(_run_requests(plan, running, images))
    return record, ids, fit_device(plan, record.requests, ids, calibration)


async def _run_requests(plan: Scenario, running: list[RunningNode], images: int) -> tuple[RunRecord, Calibration]:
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
        calibration = await _calibrate(running, send, files[count + NODES :])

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
    return record, calibration


async def _calibrate(running: list[RunningNode], send: Send, images: list[bytes]) -> Calibration:
    """Time one request after another, for images that the workload does not contain.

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
    return Calibration(statistics.median(memory), statistics.median(peer), statistics.median(encoder))


def fit_device(plan: Scenario, requests: Requests, ids: list[str], calibration: Calibration) -> DeviceProfile:
    """Return the profile with which idle simulated nodes have the latencies of `calibration`."""
    # A fetch is a request and a response, and each is processed at both ends.
    message_s = max(0.0, calibration.peer_s - calibration.memory_s) / 4
    device = replace(DEVICES["x86-mini-pc"], name="this machine", encode_s={plan.model: calibration.miss_s},
                     answer_s=calibration.memory_s, message_s=message_s, cores=1)  # fmt: skip
    # A miss takes several round trips. The simulator adds those itself, so the encode time must exclude them.
    one_by_one = replace(requests, times=np.arange(len(requests)) * (calibration.miss_s + PACE_S))
    excess_s = side(simulated(plan, one_by_one, ids, device)).by_tier_ms["encoder"] / 1000 - calibration.miss_s
    return replace(device, encode_s={plan.model: calibration.miss_s - excess_s})


def simulated(plan: Scenario, requests: Requests, ids: list[str], device: DeviceProfile) -> RunRecord:
    """Replay the requests of a real run on simulated nodes."""
    world = World(plan, requests, device=device, ids=ids, delegate=DelegationPolicy.NEVER)
    return virtual_time.run(world.run())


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
    return side(record), side(simulated(plan, record.requests, ids, device))


def compare_log(kind: str, seconds: float, seed: int, directory: Path, preset: str) -> tuple[float, float]:
    """Return the hit rate of a real cluster of this `kind`, and the one that the replay of its logs predicts."""
    plan = apply_overrides(scenario(seconds, seed, preset), {"workload": SMALL_WORKLOAD, "devices": SMALL_NODES})
    requests, nodes = load_requests(plan), Nodes(directory)
    files = [photograph(number) for number in range(int(requests.images.max()) + 1)]
    encoder = ("--encoder", preset + POOLED, "--encoder-threads", "1") if kind == "pooled" else ("--no-encoder",)
    flags = (*encoder, "--memory", SMALL_MEMORY, "--delegate", "never", "--no-mdns")
    logs = [directory / f"access-{number}.csv" for number in range(SMALL_NODES)]
    hits = 0
    with ExitStack() as stack:
        stack.callback(nodes.kill_all)
        for log in logs:
            seeds = ("--seed", nodes.running[0].peer) if nodes.running else ()
            nodes.start(*flags, *seeds, "--access-log", str(log))
        for node in nodes.running:
            node.until_members(SMALL_NODES)
        with ExitStack() as clients:
            create = _create_encode_call if kind == "pooled" else _create_function_call
            calls = [create(clients.enter_context(edgecache.SyncClient(node.url))) for node in nodes.running]
            started = time.perf_counter()
            for at, device, image in zip(requests.times, requests.devices, requests.images, strict=True):
                time.sleep(max(0.0, started + at - time.perf_counter()))
                hits += calls[device](files[image])
        for node in nodes.running:
            node.terminate()  # A node writes its last rows when it stops.
    (joined := directory / "access.csv").write_bytes(b"".join(log.read_bytes() for log in logs))
    device = {"kind": plan.device, "encode_ms": 1000 * (ENCODE_S if kind == "pooled" else FUNCTION_S)}
    settings = {"workload": str(joined), "memory": SMALL_MEMORY, "disk": 0, "link": plan.link, "device": device}
    replay = simulate(fit_to_log(apply_overrides(Scenario(), settings)))
    assert replay.evictions, "the memory did not fill, so the entries' size had no effect; raise --seconds"
    return hits / len(requests), measure.summarize_totals(replay)["hit_rate"]


def _create_encode_call(client: edgecache.SyncClient) -> Callable[[bytes], bool]:
    """Return a function that requests the features of an image and says whether that was a hit."""
    return lambda file: str(client.encode(file).source) != "encoder"


def _create_function_call(client: edgecache.SyncClient) -> Callable[[bytes], bool]:
    """Return a function that calls a cached detector on an image and says whether that was a hit."""

    def detect(file: bytes) -> np.ndarray:
        time.sleep(FUNCTION_S)
        rng = np.random.default_rng(list(digest_of(file)))
        return rng.standard_normal((rng.integers(1, 33), 128), np.float32)  # 0.5 to 16 KiB

    cached = edgecache.cached(detect, name="detector", version="1", client=client)

    def call(file: bytes) -> bool:
        hits_before = cached.cache_info().hits
        cached(file)
        return cached.cache_info().hits > hits_before

    return call


def main() -> None:
    """Print the real and the simulated figures side by side. Fail if the replay of a log is too far off."""
    parser = argparse.ArgumentParser(description="The same requests through real processes and the simulation.")
    parser.add_argument("--seconds", type=float, default=90.0)
    parser.add_argument("--preset", choices=PRESETS, default="dinov2-small")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--only", choices=("tokens", *SMALL_KINDS, "sites", "helper", "radio"))
    options = parser.parse_args()
    print("| | Real nodes | Simulation | Error |\n|---|--:|--:|--:|")
    if options.only in (None, "tokens"):
        with tempfile.TemporaryDirectory() as directory:
            print_sides(*compare(options.seconds, options.seed, Path(directory), model=options.preset))
    errors = [0.0]
    for kind in SMALL_KINDS:
        if options.only in (None, kind):
            with tempfile.TemporaryDirectory() as directory:
                actual, estimate = compare_log(kind, options.seconds, options.seed, Path(directory), options.preset)
            errors.append(print_share(f"Hit rate, {kind}", actual, estimate))
    if options.only in (None, "sites"):
        with tempfile.TemporaryDirectory() as directory:
            sites = compare_sites(options.seconds, options.seed, Path(directory))
        for site, (measured, predicted) in sites.items():
            errors.append(print_share(f"Hit rate, site {site}", measured.total, predicted.total))
            errors.append(print_share(f"Served by the cloud, site {site}", measured.cloud, predicted.cloud))
    if options.only in (None, "helper"):
        with tempfile.TemporaryDirectory() as directory:
            actual, estimate = compare_helper(options.seconds, options.seed, Path(directory))
        if abs(print_latency("Mean latency with a helper", actual, estimate)) > LATENCY_ERROR_MAX:
            raise SystemExit(f"the predicted latency with a helper is off by more than {LATENCY_ERROR_MAX:.0%}")
    if max(map(abs, errors)) > POINTS_MAX:
        raise SystemExit(f"a predicted hit rate is off by more than {POINTS_MAX:g} points")
    if options.only in (None, "radio"):
        check_radios(options.seconds, options.seed)


def check_radios(seconds: float, seed: int) -> None:
    """Print the rows for each emulated radio, and fail if a prediction is too far off."""
    if os.geteuid():
        raise SystemExit("the radio was not compared, because it needs root; run `--only radio` as root")
    failed = []
    for name in RADIOS:
        with tempfile.TemporaryDirectory() as directory:
            measured, predicted = compare_radio(name, seconds, seed, Path(directory))
        points = print_share(f"Hit rate, {name}", measured.hit_rate, predicted.hit_rate)
        error = print_latency(f"Median from peer, {name}", measured.peer_hit_ms, predicted.peer_hit_ms)
        print_latency(f"Mean latency, {name}", measured.mean_ms, predicted.mean_ms)
        if abs(points) > RADIO_POINTS_MAX or abs(error) > RADIO_LATENCY_ERROR_MAX:
            failed.append(name)
    if failed:
        raise SystemExit(
            f"on {' and '.join(failed)}, the hit rate is off by more than {RADIO_POINTS_MAX:g} points, "
            f"or the time of a peer hit by more than {RADIO_LATENCY_ERROR_MAX:.0%}"
        )


def print_share(label: str, actual: float, estimate: float) -> float:
    """Print the row for a share of the requests, and return the error in percentage points."""
    error = 100 * (estimate - actual)
    print(f"| {label} | {actual:.1%} | {estimate:.1%} | {error:+.1f} points |")
    return error


def print_latency(label: str, actual_ms: float, estimate_ms: float) -> float:
    """Print the row for a latency, and return the relative error."""
    error = estimate_ms / actual_ms - 1
    print(f"| {label} | {actual_ms:.1f} ms | {estimate_ms:.1f} ms | {error:+.0%} |")
    return error


def print_sides(measured: Side, simulation: Side) -> None:
    for tier in _OUTCOMES:
        print_share(f"Served by {tier}", measured.shares[tier], simulation.shares[tier])
    for name in ("mean_ms", "p50_ms", "p95_ms"):
        print_latency(f"Latency, {name.removesuffix('_ms')}", getattr(measured, name), getattr(simulation, name))
    for tier in _OUTCOMES:
        print_latency(f"Median from {tier}", measured.by_tier_ms[tier], simulation.by_tier_ms[tier])


if __name__ == "__main__":
    main()
