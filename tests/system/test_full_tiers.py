"""A node receives three times the capacity of its memory and disk."""

from __future__ import annotations

import http.client
import random
import sys
import time
from collections import Counter
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from urllib.parse import urlsplit

import numpy as np
import pytest
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.payload import Codec, parse

from tests.system.nodes import Nodes, RunningNode, until

pytestmark = pytest.mark.unforked

MIB = 1 << 20
# Overhead beyond 1.1 × the memory tier: 67 MiB for the idle interpreter and cloud client, plus write queues of up to
# 32 MiB each for the disk and the cloud.
BASE_MIB = 128
if Path(sys.prefix, "conda-meta").is_dir():
    BASE_MIB += 22  # With conda-forge's Python 3.14 and MKL, an idle node takes 104 MiB instead of 82.
SHAPES = ((196, 768), (577, 1024))
NOISE = np.random.default_rng(0).standard_normal((577, 1024), np.float32)
PAYLOAD = "application/vnd.edgecache.payload"


def body(image: int) -> bytes:
    """Return a payload that is unique to `image`."""
    tokens, dim = SHAPES[image % 2]
    NOISE[0, 0] = image % 1000 / 1000
    key = FeatureKey(digest(image), EncoderIdentity.declared(f"mine{image % 2}", "1"))
    return bytes(payloads.encode(NOISE[:tokens, :dim], key, codec=Codec.INT8).data)


def digest(image: int) -> bytes:
    return sha256(b"%d" % image).digest()


class NodeClient:
    """One connection to a node."""

    def __init__(self, node: RunningNode) -> None:
        self._node = node
        split = urlsplit(node.url)
        self._connection = http.client.HTTPConnection(split.hostname or "", split.port, timeout=60)

    def put(self, image: int) -> int:
        """Store the image's features and return their size in bytes."""
        data = body(image)
        self._connection.request("PUT", self._path(image), data, {"Content-Type": PAYLOAD})
        response = self._connection.getresponse()
        response.read()
        assert response.status == 201
        return len(data)

    def get(self, image: int) -> str:
        """Verify the image's features and return their source."""
        self._connection.request("GET", self._path(image), headers={"Accept": PAYLOAD})
        response = self._connection.getresponse()
        data = response.read()
        if response.status == 404:
            return "nobody"
        assert parse(data).with_stamp(0).data == body(image)
        return response.headers["EdgeCache-Source"]

    @staticmethod
    def _path(image: int) -> str:
        return f"/v1/features/{digest(image).hex()}?encoder=mine{image % 2}&version=1&stream=none{image}"


def resident_mib(node: RunningNode) -> float:
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.partition("VmRSS:")[2].split()[0]) / 1024


def on_disk_bytes(directory: Path) -> int:
    total = 0
    for file in directory.rglob("*"):
        with suppress(FileNotFoundError):  # The running node has just evicted that segment.
            total += file.stat().st_blocks * 512
    return total


def fill_and_restart(nodes: Nodes, memory_mib: int, disk_mib: int, written_mib: int) -> None:
    directory = nodes.directory / "node"
    (nodes.directory / "cloud").mkdir()
    flags = (
        "--memory", f"{memory_mib}MiB", "--disk", f"{disk_mib}MiB", "--cloud", f"file://{nodes.directory}/cloud",
        "--data-dir", str(directory), "--no-mdns", "--no-encoder",
    )  # fmt: skip
    node = nodes.start(*flags)
    client, images, total, peak_mib = NodeClient(node), 0, 0, 0.0

    def stats() -> dict[str, dict[str, dict[str, int]]]:
        report: dict[str, dict[str, dict[str, int]]] = node.get("/v1/stats").json()
        return report

    def uploaded() -> bool:
        return stats()["tiers"]["cloud"]["queued_bytes"] < MIB

    while total < written_mib * MIB:
        total += client.put(images)
        images += 1
        if images % (memory_mib // 8) == 0:
            peak_mib = max(peak_mib, resident_mib(node))
            until(uploaded, "uploaded")  # A slow uplink would drop the oldest uploads, which this test does not cover.
    limit_mib = 1.1 * memory_mib + BASE_MIB
    assert peak_mib <= limit_mib

    report = node.get("/v1/stats").json()
    disk = report["tiers"]["disk"]
    assert report["used_bytes"] <= report["capacity_bytes"] == memory_mib * MIB
    # In a small store, the reserve for one entry is 4 %.
    assert report["utilisation"] > (0.97 if memory_mib > 64 else 0.94)
    assert disk["used_bytes"] <= disk["capacity_bytes"] == disk_mib * MIB
    assert on_disk_bytes(directory) <= disk_mib * MIB + MIB

    rng = random.Random(1)
    sampled = [rng.randrange(images) for _ in range(200)]
    sources = Counter(client.get(image) for image in sampled)
    assert sources["nobody"] == 0
    assert all(sources[tier] > 0 for tier in ("memory", "disk", "cloud")), sources

    # Entries that are requested repeatedly before the restart are served locally after it.
    hot = [rng.randrange(images) for _ in range(memory_mib // 2)]
    for _ in range(4):
        before = Counter(client.get(image) for image in hot)
        time.sleep(1.1)  # Accesses reach the disk tier once per second, and repeats within a second are coalesced.
    assert node.terminate() == 0
    node = nodes.start(*flags)
    until(lambda: "features from disk into memory" in node.log.read_text(), "a warm memory")
    client = NodeClient(node)
    after = Counter(client.get(image) for image in hot)
    local_before, local_after = (counted["memory"] + counted["disk"] for counted in (before, after))
    assert local_after >= 0.95 * local_before
    assert after["memory"] > 0.5 * before["memory"]
    print(
        f"\n{memory_mib} MiB of memory, {disk_mib} of disk, fed {total / MIB:.0f} MiB in {images} features: "
        f"RSS at most {peak_mib:.0f} MiB (limit {limit_mib:.0f}), memory {100 * report['utilisation']:.1f} % full, "
        f"{on_disk_bytes(directory) / MIB:.1f} MiB on disk, {disk['items']} features there; of 200 at random "
        f"{dict(sources)}; {len(hot)} hot ones before the restart {dict(before)}, after it {dict(after)}"
    )


def test_overfilled_node_respects_limits_and_serves_from_every_tier(nodes: Nodes) -> None:
    fill_and_restart(nodes, memory_mib=16, disk_mib=32, written_mib=144)


@pytest.mark.soak
@pytest.mark.timeout(3600)
def test_overfilled_node_with_three_gibibytes(nodes: Nodes) -> None:
    fill_and_restart(nodes, memory_mib=256, disk_mib=1024, written_mib=3072)
