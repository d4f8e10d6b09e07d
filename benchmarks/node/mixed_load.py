"""Runs two real nodes under sustained mixed load, and checks them for memory and descriptor leaks.

    python -m benchmarks.node.mixed_load [--minutes 60] [--rate 20]

Each node has 48 MiB of memory and 128 MiB of disk, and both share one directory as their cloud tier. Requests arrive at
a steady rate. Most are Zipf-distributed gets of four sizes from 1 to 591 KB, followed by a put on a miss. The rest are
batch gets, disconnects in mid-response, deletes, durable puts, invalidations and malformed requests. The exit status is
1 if a process exceeds 1.1 × its memory tier plus a fixed base, or if its memory or descriptors grew from the third
quarter to the last.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import random
import sys
import tempfile
import time
from bisect import bisect
from collections import Counter
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from statistics import mean

import aiohttp
import numpy as np
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import Codec

from benchmarks.support.report import Table
from tests.system.nodes import Nodes, RunningNode

MIB = 1 << 20
MEMORY_MIB, DISK_MIB = 48, 128
# An idle node uses 67 MiB, including the cloud client. Up to 32 MiB can be queued for the disk,
# and as much again for the cloud.
BASE_MIB = 128
SHAPES = ((1, 768), (16, 384), (196, 768), (577, 1024))  # 1, 6, 151 and 591 KB
IMAGES = 4000
ZIPF = 0.8
WORKERS = 8
SAMPLE_EVERY_S = 5.0
WINDOWS = 8
GROWTH_MAX = 1.02  # The last quarter's mean over the third's. Tables and pools fill during the first half.
EXTRA_DESCRIPTORS_MAX = 8  # Allows for connections that are opened and closed during a sample.
PAYLOAD = {"Content-Type": "application/vnd.edgecache.payload"}
ACCEPT = {"Accept": PAYLOAD["Content-Type"]}
NOISE = np.random.default_rng(0).standard_normal((577, 1024), np.float32)


@dataclass(frozen=True, slots=True)
class Sample:
    """One process at one moment."""

    at: float
    resident_bytes: int
    descriptors: int
    threads: int
    used_bytes: int
    pinned_bytes: int


@dataclass(slots=True)
class MonitoredNode:
    """A node and its samples."""

    node: RunningNode
    samples: list[Sample] = field(default_factory=list)

    async def sample(self, session: aiohttp.ClientSession, at: float) -> None:
        process = Path(f"/proc/{self.node.process.pid}")
        status = dict(line.split(":", 1) for line in (process / "status").read_text().splitlines())
        async with session.get(f"{self.node.url}/v1/stats") as response:
            stats = await response.json()
        self.samples.append(
            Sample(
                at,
                1024 * int(status["VmRSS"].split()[0]),
                len(os.listdir(process / "fd")),
                int(status["Threads"]),
                stats["used_bytes"],
                stats["pinned_bytes"],
            )
        )


class Load:
    """Generates requests in a seeded order."""

    def __init__(self, session: aiohttp.ClientSession, urls: list[str]) -> None:
        self.requests: Counter[str] = Counter()
        self.responses: Counter[str] = Counter()
        self._session = session
        self._urls = urls
        self._rng = random.Random(1)
        self._weights = list(itertools.accumulate(1 / rank**ZIPF for rank in range(1, IMAGES + 1)))
        self._version = 1

    async def send_request(self) -> None:
        """Send one request, followed by a put if it misses."""
        kinds = {"get": 70, "head": 5, "many": 5, "gone": 5, "forget": 4, "durable": 4, "alone": 4, "nonsense": 3}
        [kind] = self._rng.choices(list(kinds), list(kinds.values()))
        self.requests[kind] += 1
        url = self._rng.choice(self._urls)
        digest, key = self._image()
        path = f"{url}/v1/features/{digest.hex()}?encoder=mine"
        match kind:
            case "get" | "alone":
                async with self._session.get(path, headers=ACCEPT | _closing(kind)) as response:
                    await response.read()
                    source = response.headers.get("EdgeCache-Source", "nobody")
                self.responses[source] += 1
                if response.status == 404:
                    await self._put(f"{path}&version=1", key)
            case "head":
                async with self._session.head(path):
                    pass
            case "many":
                digests = [self._image()[0].hex() for _ in range(32)]
                body = {"digests": digests}
                async with self._session.post(f"{url}/v1/features:batchGet?encoder=mine", json=body) as response:
                    await response.read()
            case "gone":
                async with self._session.get(path, headers=ACCEPT) as response:
                    await response.content.read(100)
                    response.close()  # Disconnect in mid-response.
            case "forget":
                async with self._session.delete(path):
                    pass
            case "durable":
                await self._put(f"{path}&version=1&durable=true", key)
            case "nonsense":
                async with self._session.put(f"{url}/v1/features/{digest.hex()[:9]}", data=b"\0" * 5000) as response:
                    assert response.status == 400

    async def invalidate(self) -> None:
        """Switch versions of an encoder whose features are too small to distort the memory samples."""
        self._version += 1
        url = self._rng.choice(self._urls)
        encoder = EncoderIdentity.declared("other", str(self._version))
        async with self._session.post(
            f"{url}/v1/invalidations", json={"encoder": "other", "version": str(self._version)}
        ) as response:
            assert response.status == 200, await response.text()
        for image in range(64):
            key = FeatureKey(sha256(b"%d" % image).digest(), encoder)
            body = bytes(payloads.encode(NOISE[:1, :768], key, codec=Codec.INT8).data)
            path = f"{url}/v1/features/{key.digest.hex()}?encoder=other&version={self._version}"
            async with self._session.put(path, data=body, headers=PAYLOAD) as response:
                await response.read()

    def _image(self) -> tuple[bytes, FeatureKey]:
        image = bisect(self._weights, self._rng.random() * self._weights[-1])
        digest = sha256(b"%d" % image).digest()
        return digest, FeatureKey(digest, EncoderIdentity.declared("mine", "1"))

    async def _put(self, path: str, key: FeatureKey) -> None:
        tokens, dim = SHAPES[key.digest[0] % len(SHAPES)]
        body = bytes(payloads.encode(NOISE[:tokens, :dim], key, codec=Codec.INT8).data)
        async with self._session.put(path, data=body, headers=PAYLOAD) as response:
            await response.read()
            self.responses[f"put {response.status}"] += 1


def _closing(kind: str) -> dict[str, str]:
    return {"Connection": "close"} if kind == "alone" else {}


async def run(nodes: Nodes, minutes: float, rate: float) -> int:
    """Apply the load, sample the nodes, print a report and return the exit status."""
    (nodes.directory / "cloud").mkdir()
    cloud = f"file://{nodes.directory}/cloud"
    flags = ("--memory", f"{MEMORY_MIB}MiB", "--disk", f"{DISK_MIB}MiB", "--cloud", cloud, "--no-mdns", "--no-encoder")
    first = nodes.start(*flags, "--peer-listen", "127.0.0.1:0")
    second = nodes.start(*flags, "--peer-listen", "127.0.0.1:0", "--seed", first.peer)
    first.until_members(2)
    monitored = [MonitoredNode(first), MonitoredNode(second)]
    deadline = time.monotonic() + 60 * minutes
    timeout = aiohttp.ClientTimeout(total=60)
    async with (
        aiohttp.ClientSession(timeout=timeout) as session,
        aiohttp.ClientSession(timeout=timeout) as stats_session,
    ):
        load = Load(session, [first.url, second.url])
        started = time.monotonic()
        turns = itertools.count()

        async def work() -> None:
            while (due := started + next(turns) / rate) < deadline:
                await asyncio.sleep(due - time.monotonic())
                try:
                    await load.send_request()
                except (aiohttp.ClientError, TimeoutError) as error:
                    load.responses[type(error).__name__] += 1

        async def monitor() -> None:
            sample_count = itertools.count(1)
            while time.monotonic() < deadline:
                await asyncio.gather(*(node.sample(stats_session, time.monotonic()) for node in monitored))
                if next(sample_count) % 24 == 0:
                    await load.invalidate()
                await asyncio.sleep(SAMPLE_EVERY_S)

        await asyncio.gather(*(work() for _ in range(WORKERS)), monitor())
        elapsed_s = time.monotonic() - started
    print(f"asked in {elapsed_s / 60:.0f} minutes: {dict(load.requests)}; answered: {dict(load.responses)}")
    verdicts = [is_steady(number, node.samples) for number, node in enumerate(monitored, start=1)]
    print(f"load when it ended: {os.getloadavg()[0]:.1f}")
    return 0 if all(verdicts) else 1


def is_steady(number: int, samples: list[Sample]) -> bool:
    """Print one node's resource usage, and return whether it is within the limits."""
    size = max(1, len(samples) // WINDOWS)
    windows = [samples[at : at + size] for at in range(0, size * WINDOWS, size)]
    rows = [
        [
            f"{(window[0].at - samples[0].at) / 60:.1f} to {(window[-1].at - samples[0].at) / 60:.1f} min",
            f"{mean(s.resident_bytes for s in window) / MIB:.1f}", f"{max(s.resident_bytes for s in window) / MIB:.1f}",
            f"{mean(s.used_bytes for s in window) / MIB:.1f}", f"{max(s.pinned_bytes for s in window) / MIB:.2f}",
            f"{mean(s.descriptors for s in window):.1f}", str(max(s.descriptors for s in window)),
            str(max(s.threads for s in window)),
        ]
        for window in windows if window
    ]  # fmt: skip
    headings = ["", "RSS, mean MiB", "most", "features, mean MiB", "pinned, most MiB", "descriptors, mean", "most"]
    print(Table(f"node {number}", [*headings, "threads"], rows).markdown())
    quarter = max(1, len(samples) // 4)
    earlier, last = samples[-2 * quarter : -quarter], samples[-quarter:]
    limit = 1.1 * MEMORY_MIB + BASE_MIB
    peak_mib = max(s.resident_bytes for s in samples) / MIB
    growth = mean(s.resident_bytes for s in last) / mean(s.resident_bytes for s in earlier)
    extra_descriptors = max(s.descriptors for s in last) - max(s.descriptors for s in earlier)
    print(
        f"RSS at most {peak_mib:.1f} MiB of {limit:.1f}; last quarter / third {growth:.4f}; "
        f"descriptors {extra_descriptors:+d}\n"
    )
    return peak_mib <= limit and growth <= GROWTH_MAX and extra_descriptors <= EXTRA_DESCRIPTORS_MAX


def main() -> None:
    """Start the nodes, and measure."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.node.mixed_load", description=__doc__)
    parser.add_argument("--minutes", type=float, default=60.0)
    parser.add_argument("--rate", type=float, default=20.0, help="requests per second (default: 20)")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        nodes = Nodes(Path(directory))
        try:
            status = asyncio.run(run(nodes, options.minutes, options.rate))
        finally:
            nodes.kill_all()
    sys.exit(status)


if __name__ == "__main__":
    main()
