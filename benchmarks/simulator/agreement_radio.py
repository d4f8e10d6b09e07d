"""Sends the same requests to six real nodes on an emulated radio, and to simulated ones. This needs root.

The replay gets only what a user would give it: the requests, the inference time and the link. `agreement.py` prints
the results.
"""

from __future__ import annotations

import random
import time
from dataclasses import dataclass
from pathlib import Path
from statistics import mean, median

from edgecache.simulations.replay import fit_to_log
from edgecache.simulations.results.measure import TIERS
from edgecache.simulations.scenario import Scenario, apply_overrides
from edgecache.simulations.world import simulate

from benchmarks.network.radio import ENCODE_S, IMAGES, NODES, REQUESTS, SETTLE_S
from benchmarks.network.radio_lab import CHANNELS, Channel, Lab, new_image

# Each channel with the simulator's link for it. A channel's rate includes the packet headers, and a link's does not.
RADIOS = {
    "built-in Wi-Fi": (Channel(delay_ms=2, tail_ms=1, loss=0.002, mbit=262, hops=2), "wifi"),
    "home Wi-Fi": (CHANNELS["home"], "wifi:mbit=48,delay_ms=3,loss=0.005"),
}
INTERVAL_S = 0.25


@dataclass(frozen=True)
class Figures:
    hit_rate: float
    peer_hit_ms: float
    """The median."""
    mean_ms: float


def compare_radio(name: str, seconds: float, seed: int, directory: Path) -> tuple[Figures, Figures]:
    """Return the real and the predicted figures for one of `RADIOS`."""
    channel, link = RADIOS[name]
    log = directory / "requests.csv"
    measured = _run_nodes(channel, round(seconds / INTERVAL_S), random.Random(seed), log)
    device = {"kind": "x86-mini-pc", "encode_ms": 1000 * ENCODE_S}
    settings = {"workload": str(log), "model": "vit-b16", "device": device, "link": link, "seed": seed}
    replay = simulate(fit_to_log(apply_overrides(Scenario(), settings)))
    return measured, _summarize([TIERS[outcome] for outcome in replay.outcomes], replay.latencies.tolist())


def _run_nodes(channel: Channel, count: int, rng: random.Random, log: Path) -> Figures:
    """Send `count` requests to random devices, and list them in `log`."""
    images = [new_image() for _ in range(1 + count * IMAGES // REQUESTS)]
    calls = []
    with Lab(channel, NODES) as lab, log.open("w") as file:
        lab.start_cluster(NODES, encode_s=ENCODE_S)
        time.sleep(SETTLE_S)
        print("time_s,device,image,bytes", file=file)
        started = time.monotonic()
        for _ in range(count):
            device = rng.choice(lab.devices)
            number = rng.randrange(len(images))
            print(f"{time.monotonic() - started:.3f},d{device},{number}.jpg,{len(images[number])}", file=file)
            calls.append(lab.request(device, "POST", "/v1/features", images[number]))
            time.sleep(INTERVAL_S)
        responses = [call.result() for call in calls]
    for response in responses:
        assert response.status in (200, 201), response
    return _summarize([str(response.source) for response in responses], [response.seconds for response in responses])


def _summarize(sources: list[str], latencies_s: list[float]) -> Figures:
    peer_hits_s = [latency_s for source, latency_s in zip(sources, latencies_s, strict=True) if source == "peer"]
    hit_rate = mean(source in ("memory", "disk", "peer") for source in sources)
    return Figures(hit_rate, 1000 * median(peer_hits_s), 1000 * mean(latencies_s))
