"""The real nodes of one job, and what they count. This runs under the Python of the release that is measured."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import psutil
from edgecache import SyncClient

from tests.common.objectstore.s3 import BUCKET, S3, serving_s3
from tests.system.lan import Lan
from tests.system.nodes import Nodes, RunningNode, until

from . import model
from .counts import FAILED, MEMORY, TIERS, WRONG
from .namespaces import IsolatedNode, enter_namespace

COMMANDS = Path(sys.executable).parent
TIMEOUT_S = 120.0
# A missing copy takes up to 4 s to show in a key list, and two passes of repair, 5 s apart, to be sent.
QUIET_S = 14.0
FILL_BATCH = 15
TOLERANCE = 0.01  # For the quantization of values between -0.5 and 0.5.
SAMPLED_KEYS = 100  # Of a job, to count their copies.


@dataclass(frozen=True, slots=True)
class Device:
    name: str
    memory_mib: int | None = None
    disk_mib: int | None = None
    """Either size is None for the node's default."""
    encoder: str = ""
    flags: tuple[str, ...] = ()
    link: int = 0
    """Its number on the site's LAN, or 0 for loopback."""


class Site:
    """A cluster on this machine. A job starts its devices, calls `begin`, does its work and calls `finish`."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        """`stack` stops the nodes, clients and bucket."""
        self.directory = directory
        self.counts: Counter[str] = Counter({WRONG: 0, FAILED: 0})
        self.nodes: dict[str, RunningNode] = {}
        self._stack = stack
        self._launcher = Nodes(directory)
        self._bucket: S3 | None = None
        self._lan = Lan()
        self._addresses: dict[str, str] = {}
        self._counted: dict[str, dict[str, float]] = {}  # Each node's counters when the job began.
        self._sources: Counter[str] = Counter()  # Of the results that were checked since then.
        self._key = directory / "cluster.key"
        stack.callback(self._lan.remove)
        stack.callback(self._kill_nodes)
        self._clients = stack.enter_context(ExitStack())

    def run(self, command: str, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        """Run a command of this release, and count it if it fails."""
        result = subprocess.run([COMMANDS / command, *arguments], capture_output=True, text=True, check=False)
        self.counts[FAILED] += result.returncode != 0
        sys.stderr.write(result.stderr)
        return result

    def connect(self, device: Device, version: str | None = "1", encoder: str = model.NAME) -> SyncClient:
        """Return a client that lasts until `begin` or `finish`. Closing it reports its hits in shared memory."""
        return self._clients.enter_context(SyncClient(self.nodes[device.name].url, encoder=encoder, version=version))

    # Devices

    def add_bucket(self) -> None:
        """Give a cloud tier to the devices that start from now on."""
        self._bucket = self._stack.enter_context(serving_s3())
        os.environ.update(self._bucket.environment(self.directory))

    def add_lan(self, *devices: Device) -> Lan:
        """Give each of `devices` a network namespace and a link to one switch."""
        self._lan.add_switch()
        for device in devices:
            self._lan.add_device(device.link)
        return self._lan

    def start(self, *devices: Device) -> None:
        """Start or restart `devices`, and wait until all members have met."""
        if not self._key.exists():
            self.run("edgecache", "key", "new", self._key)
        for device in devices:
            self.launch(device)
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        for node in self.nodes.values():
            node.until_members(len(self.nodes))
            node.until_loaded()

    def stop(self, device: Device) -> None:
        self._collect(device.name)
        self.counts[FAILED] += self.nodes.pop(device.name).terminate() != 0

    def launch(self, device: Device) -> None:
        """Start the node of `device`, without waiting for its model or its peers."""
        data_dir = self.directory / device.name
        node_id = model.digest_of(device.name.encode())[:32]
        if not data_dir.exists():
            _create_data_dir(data_dir, node_id)
        flags = ["--name", device.name, "--data-dir", str(data_dir), "--no-mdns", "--cluster-key", str(self._key)]
        for flag, size_mib in ("--memory", device.memory_mib), ("--disk", device.disk_mib):
            if size_mib is not None:
                flags += [flag, f"{size_mib}MiB"]
        host = f"10.99.0.{device.link}" if device.link else "127.0.0.1"
        flags += ["--peer-listen", self._addresses.get(device.name, f"{host}:0"), *device.flags]
        flags += [f"--seed={self._addresses[name]}" for name in self.nodes]
        if device.encoder:  # Which of two encoders is faster would depend on the machine's load.
            flags += ["--encoder", device.encoder, "--delegate", "never"]
        else:
            flags += ["--no-encoder"]
        if self._bucket is not None:
            flags += ["--cloud", f"s3://{BUCKET}/edgecache"]
        node = self._start_process(device, flags)
        assert node.get("/v1/cluster").json()["node"]["id"] == node_id, f"{device.name} has chosen another ID"
        self.nodes[device.name] = node
        self._addresses[device.name] = node.peer

    def _start_process(self, device: Device, flags: Sequence[str]) -> RunningNode:
        start = partial(self._launcher.start, executable=COMMANDS / "edgecache-node", without=("--memory", "--disk"))
        if not device.link:
            return start(*flags)
        namespace = self._lan.inside(device.link)[-1]
        with enter_namespace(namespace):
            node = start(*flags)
        return IsolatedNode(node.process, node.url, node.log, namespace)

    def _kill_nodes(self) -> None:
        for node in self.nodes.values():
            with suppress(psutil.NoSuchProcess):
                for worker in psutil.Process(node.process.pid).children(recursive=True):
                    self.counts["CPU seconds"] += sum(worker.cpu_times()[:2])
        self._launcher.kill_all()

    def fill(self, device: Device, entries: int, *, encoder: str = "earlier", fills_disks: bool = True) -> None:
        """Fill all caches through `device` with another model's features, which nobody reads again."""
        client = self.connect(device, encoder=encoder)
        digests = model.make_digests(entries, "earlier")
        for start in range(0, entries, FILL_BATCH):
            batch = digests[start : start + FILL_BATCH]
            client.put_many({digest: model.features_of(digest) for digest in batch}, fill=True)
            time.sleep(0.1)  # A disk that falls behind drops writes.
        self.settle(quiet_s=1.0)
        for name, node in self.nodes.items():
            stats = node.get("/v1/stats").json()
            assert stats["utilisation"] > 0.8, f"the memory of {name} is not full"
            assert not fills_disks or stats["tiers"]["disk"]["evictions"], f"the disk of {name} is not full"

    # Counting

    def begin(self, quiet_s: float = QUIET_S) -> None:
        """Leave the preparations out of the nodes' counts. Their wrong and failed results still count."""
        self._clients.close()
        self.settle(quiet_s)
        self._sources.clear()
        self._counted = {name: self._read_counters(name) for name in self.nodes}

    def finish(self, digests: Sequence[str], *, version: str = "1", copies: int = 2, quiet_s: float = QUIET_S) -> None:
        """Add the nodes' counts and health, and check that `digests` have their `copies` and are in any bucket."""
        self._clients.close()
        self.settle(quiet_s)
        self.counts["health issues"] += 0
        for name, node in self.nodes.items():
            self._collect(name)
            for issue in node.get("/v1/cluster").json()["node"]["issues"]:
                self.counts.update(["health issues", f"health issues: {issue['component']}"])
        if self._sources:  # A node counts a hit twice if a client has repeated a slow request.
            for tier in TIERS:
                self.counts[f"hits: {tier}"] = self._sources[tier]
        for digest in digests[:: max(1, len(digests) // SAMPLED_KEYS)]:
            self.counts["missing replicas"] += max(0, copies - self._count_copies(digest, version))
        if self._bucket is not None:
            uploaded = {name[-64:] for name in self._bucket.names()}
            self.counts["missing in the bucket"] = len(set(digests) - uploaded)
            self.counts["bucket requests"] = len(self._bucket.calls)
            self.counts["MB written: bucket"] = sum(map(len, self._bucket.held.values())) / 1e6

    def check(self, result: object, expected: np.ndarray, tolerance: float = TOLERANCE) -> None:
        """Count a `result` that is a miss or an error, or differs from `expected` by more than quantization does."""
        if result is None or isinstance(result, Exception):
            self.counts[FAILED] += 1
            return
        self._sources[str(result.source)] += 1
        self.check_array(result.array, expected, tolerance)

    def check_array(self, array: np.ndarray, expected: np.ndarray, tolerance: float = TOLERANCE) -> None:
        if array.shape != expected.shape or not np.abs(array - expected).max() < tolerance:
            self.counts[WRONG] += 1

    def settle(self, quiet_s: float = QUIET_S) -> None:
        """Wait until no node has had any work for `quiet_s`, so that a slow machine gets the same counts."""
        if len(self.nodes) == 1:  # There is nothing to repair.
            quiet_s = min(quiet_s, 3.0)
        previous = None
        active_at = time.monotonic()

        def is_quiet() -> bool:
            nonlocal previous, active_at
            stats = {name: node.get("/v1/stats").json() for name, node in self.nodes.items()}
            counters = [_select_counters(name, each) for name, each in stats.items()]
            if counters != previous or any(map(_has_queued_writes, stats.values())):
                previous = counters
                active_at = time.monotonic()
            return time.monotonic() - active_at >= quiet_s and not any(map(_is_rebalancing, self.nodes.values()))

        until(is_quiet, "idle nodes", interval_s=2.0, timeout_s=TIMEOUT_S)

    def _collect(self, name: str) -> None:
        self.counts.update(self._read_counters(name))
        self.counts.subtract(self._counted.pop(name, {}))
        peak = f"{MEMORY}: {name}"
        self.counts[peak] = max(self.counts[peak], _measure_peak_mb(self.nodes[name]))

    def _read_counters(self, name: str) -> dict[str, float]:
        return _select_counters(name, self.nodes[name].get("/v1/stats").json())

    def _count_copies(self, digest: str, version: str) -> int:
        path = f"/v1/features/{digest}?encoder={model.NAME}&version={version}"
        sources = [node.request("HEAD", path).headers.get("edgecache-source") for node in self.nodes.values()]
        return sources.count("memory") + sources.count("disk")


def _create_data_dir(path: Path, node_id: str) -> None:
    """Choose the node's ID, so that both sides have the same ring. Every release opens what earlier ones stored."""
    path.mkdir(mode=0o700)
    marks = {"serials": [], "cards": [], "virtual": []}
    identity = {"id": node_id, "boot": "0" * 32, "marks": marks, "inode": path.stat().st_ino}
    (path / "node.json").write_text(json.dumps(identity))


def _measure_peak_mb(node: RunningNode) -> float:
    """Return the sum of the peak resident sizes of a node and its encoder's workers."""
    main = psutil.Process(node.process.pid)
    peak_kib = 0
    for process in main, *main.children(recursive=True):
        for line in Path(f"/proc/{process.pid}/status").read_text().splitlines():
            if line.startswith("VmHWM:"):
                peak_kib += int(line.split()[1])
    return peak_kib * 1024 / 1e6


def _select_counters(name: str, stats: dict) -> dict[str, float]:
    return {
        "encodes": stats["encodes"],
        **{f"hits: {tier}": stats["hits"][tier] for tier in TIERS},
        "MB sent": stats["bytes_in"] / 1e6,  # A node that stops cannot report what it has handed over.
        f"MB written: {name}": stats["tiers"].get("disk", {}).get("written_bytes", 0) / 1e6,
    }


def _has_queued_writes(stats: dict) -> bool:
    disk = stats["tiers"].get("disk", {})
    cloud = stats["tiers"].get("cloud", {})
    return bool(stats["cloud_pending"] or disk.get("queued_bytes") or cloud.get("queued"))


def _is_rebalancing(node: RunningNode) -> bool:
    return node.get("/v1/cluster").json()["node"]["replicas"]["rebalancing"] != "idle"
