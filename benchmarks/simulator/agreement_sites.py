"""Runs two real sites that share a bucket, and predicts each one's hits from their access logs.

Each site has two nodes, whose model sleeps for as long as the simulator's default device encodes. The bucket is the
tests' S3 server, behind a relay that adds 70 ms to every round trip. `agreement.py` prints the results.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import aiohttp
import numpy as np
from edgecache.simulations.machines.sleeping import MODEL_ENV_VAR
from edgecache.simulations.replay import fit_to_log
from edgecache.simulations.results.measure import summarize_totals
from edgecache.simulations.scenario import Scenario, apply_overrides
from edgecache.simulations.workloads.kiosks import Kiosks
from edgecache.simulations.world import simulate

from tests.common.objectstore.s3 import BUCKET, serving_s3
from tests.system.nodes import MODELLED, Nodes, RunningNode

SITES, DEVICES = ("a", "b"), 2
ROUND_TRIP_S = 0.07
MODEL, ENCODE_S = "vit-b16", 0.43
WORKLOAD = Kiosks(per_hour=1.5 * 3600, catalogue=200, exponent=0.8, overlap=0.9)


class Hits(NamedTuple):
    """The shares of a site's requests that hit anywhere, and in the cloud."""

    total: float
    cloud: float


class Response(NamedTuple):
    device: int
    source: str
    elapsed_s: float


def compare_sites(seconds: float, seed: int, directory: Path) -> dict[str, tuple[Hits, Hits]]:
    """Return the real and the predicted hits of each site."""
    actual = asyncio.run(_run_sites(seconds, seed, directory))
    return {site: (actual[site], _predict(site, directory)) for site in SITES}


async def _run_sites(seconds: float, seed: int, directory: Path) -> dict[str, Hits]:
    nodes = Nodes(directory)
    with ExitStack() as stack:
        s3 = stack.enter_context(serving_s3())
        relay = await _start_relay(urlsplit(s3.url).port)
        stack.callback(relay.close)
        stack.callback(nodes.kill_all)
        environment = s3.environment(directory) | {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{relay.sockets[0].getsockname()[1]}",
            MODEL_ENV_VAR: f"{MODEL}:{ENCODE_S}",
        }
        for site in SITES:  # Blocking calls run in threads, because the relay needs this loop.
            await asyncio.to_thread(_start_site, nodes, site, environment)
        responses = await send_requests(WORKLOAD, nodes.running, seconds, seed)
        for node in nodes.running:
            await asyncio.to_thread(node.terminate)  # A node writes its last rows when it stops.
    sources: list[Counter[str]] = [Counter() for _ in SITES]
    for response in responses:
        sources[response.device // DEVICES][response.source] += 1
    return {
        site: Hits(1 - counts["encoder"] / counts.total(), counts["cloud"] / counts.total())
        for site, counts in zip(SITES, sources, strict=True)
    }


def _start_site(nodes: Nodes, site: str, environment: dict[str, str]) -> None:
    members: list[RunningNode] = []
    for device in range(DEVICES):
        flags = ["--cluster", site, "--no-mdns", "--cloud", f"s3://{BUCKET}/edgecache", "--disk", "256MiB"]
        flags += ["--access-log", str(nodes.directory / f"{site}-{device}.csv")]
        if members:
            flags += ["--seed", members[0].peer]
        members.append(nodes.start(*MODELLED, *flags, environment=environment))
    for node in members:
        node.until_members(DEVICES)
        node.until_loaded()


async def send_requests(workload: Kiosks, running: Sequence[RunningNode], seconds: float, seed: int) -> list[Response]:
    """Send each node its requests on schedule, without waiting for earlier responses."""
    requests = workload.requests(len(running), seconds / 3600, np.random.default_rng(seed))
    started = time.perf_counter()
    async with aiohttp.ClientSession() as session:

        async def send(at: float, device: int, image: int) -> Response:
            await asyncio.sleep(started + at - time.perf_counter())
            sent_at = time.perf_counter()
            async with session.post(f"{running[device].url}/v1/features", data=b"image %d" % image) as response:
                await response.read()
                assert response.status == 200, await response.text()
                return Response(device, response.headers["EdgeCache-Source"], time.perf_counter() - sent_at)

        return await asyncio.gather(
            *map(send, requests.times.tolist(), requests.devices.tolist(), requests.images.tolist())
        )


async def _start_relay(port: int | None) -> asyncio.Server:
    """Forward connections to a local `port`, delaying the bytes by half a round trip in each direction."""

    async def forward(source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        with suppress(OSError):
            while data := await source.read(1 << 20):
                loop.call_later(ROUND_TRIP_S / 2, target.write, data)
        loop.call_later(ROUND_TRIP_S / 2, target.close)

    async def connect(client_reader: asyncio.StreamReader, client_writer: asyncio.StreamWriter) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(forward(client_reader, writer), forward(reader, client_writer))

    return await asyncio.start_server(connect, "127.0.0.1", 0)


def _predict(site: str, directory: Path) -> Hits:
    """Replay all logs as a user would, with a site column."""
    rows = []
    for name in SITES:
        for log in sorted(directory.glob(f"{name}-*.csv")):
            header, *lines = log.read_text().splitlines()
            rows += [f"site,{header}\n", *(f"{name},{line}\n" for line in lines)]
    (joined := directory / "chain.csv").write_text("".join(rows))
    settings = {
        "workload": str(joined),
        "site": site,
        "device": {"kind": "x86-mini-pc", "encode_ms": 1000 * ENCODE_S},
        "link": "loopback",
        "uplink": "lan",  # The relay does not limit the bandwidth.
        "cloud_ms": 1000 * ROUND_TRIP_S,
        "memory": "64MiB",
        "disk": "256MiB",
    }
    totals = summarize_totals(simulate(fit_to_log(apply_overrides(Scenario(), settings))))
    return Hits(totals["hit_rate"], totals["hit_rate_from"]["cloud"])
