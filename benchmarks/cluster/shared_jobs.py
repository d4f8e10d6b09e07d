"""Measures jobs that devices share, with keyed nodes in network namespaces. It needs Linux and root.

    python -m benchmarks.cluster.shared_jobs [folder] [scaling] [slow-link] [memory] [real-model]

Two cores cannot show scaling with a real model, so the model sleeps, except in `real-model`, which only counts who
encoded. The time of a job is that of its whole command, including the start of Python.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from benchmarks.support.indexing_inputs import KINDS, read_originals
from tests.system.lan import Lan
from tests.system.scenarios.aging import FILL
from tests.system.scenarios.devices import ROOT, Site, finish
from tests.system.scenarios.workers import add_folder, add_worker, count_encodes

ENCODE_S, COUNT = 0.5, 96
SMALL = [path.read_bytes() for path in sorted((ROOT / "docs/photos").glob("*.jpg"))]
ENCODE_MANY = """
import pathlib, sys, edgecache
with edgecache.SyncClient() as cache:
    results = cache.encode_many(sorted(pathlib.Path(sys.argv[1]).iterdir()))
assert not any(isinstance(result, Exception) for result in results)
"""
EMBEDDINGS = """
import base64, json, pathlib, sys, urllib.request
from edgecache.client.environment import load_cluster_keys
files = [base64.b64encode(path.read_bytes()).decode() for path in pathlib.Path(sys.argv[1]).iterdir()]
body = json.dumps({"input": [f"data:image/jpeg;base64,{file}" for file in files]}).encode()
headers = {"Authorization": f"Bearer {load_cluster_keys()[0].token}"}
request = urllib.request.Request("http://127.0.0.1:7440/v1/embeddings", body, headers)
assert len(json.load(urllib.request.urlopen(request))["data"]) == len(files)
"""
JOBS = {"encode_many": "python many.py", "/v1/embeddings": "python embeddings.py"}


def add_workers(site, *seconds, **options):
    devices = [add_worker(site, each, **options) for each in seconds]
    for device in site.devices:
        device.wait_for_members(len(site.devices))
    return devices


def time_command(device, command):
    started = time.perf_counter()
    device.succeed(command)
    return time.perf_counter() - started


def compare_fleets(site, jobs):
    """Time each job on one device and then on four, and return the device that ran the jobs."""
    (first,) = add_workers(site, ENCODE_S)
    first.write("many.py", ENCODE_MANY)
    first.write("embeddings.py", EMBEDDINGS)
    alone_s = {name: time_command(first, f"{job} {add_folder(site, COUNT, SMALL)}") for name, job in jobs.items()}
    add_workers(site, *[ENCODE_S] * 3)
    for name, job in jobs.items():
        shared_s = time_command(first, f"{job} {add_folder(site, COUNT, SMALL)}")
        print(f"{name}: {alone_s[name]:.1f} s on one device, {shared_s:.1f} s on four: {alone_s[name] / shared_s:.2f}×")
    return first


def measure_folder(site):
    compare_fleets(site, {"put": "edgecache put"})


def measure_scaling(site):
    first = compare_fleets(site, JOBS)
    folder, before, started = add_folder(site, COUNT, SMALL), count_encodes(site.devices), time.perf_counter()
    for command in [device.spawn(f"edgecache put {folder}") for device in site.devices]:
        finish(command).check_returncode()
    elapsed_s = time.perf_counter() - started
    time.sleep(3 * ENCODE_S)
    per_image = (count_encodes(site.devices) - before).sum() / COUNT
    print(f"The same folder on all four: {elapsed_s:.1f} s, {per_image:.2f} encodes per image")

    (laptop,) = add_workers(site, None)
    importing = first.spawn(f"edgecache put {add_folder(site, 10 * COUNT, SMALL)}", stdout=subprocess.DEVNULL)
    time.sleep(3)
    rows = [device.json(f"edgecache put {add_folder(site, 1, SMALL)}/0000.jpg")[0] for device in [first, laptop] * 5]
    assert importing.poll() is None
    slowest_s = max(row["ms"] for row in rows) / 1000
    print(f"The slowest of {len(rows)} single images during an import: {slowest_s / ENCODE_S:.1f} encode times")


def measure_slow_link(site):
    photographs = read_originals(KINDS[0])

    def put(device, name):
        def count_sent():
            return int(device.succeed("cat /sys/class/net/eth0/statistics/tx_bytes").stdout)

        device.succeed("tc qdisc replace dev eth0 root tbf rate 20mbit burst 64kb latency 50ms")
        folder, before = add_folder(site, 24, photographs), count_sent()
        elapsed_s = time_command(device, f"edgecache put {folder}")
        nbytes = sum(path.stat().st_size for path in (site.directory / folder).iterdir())
        sent = (count_sent() - before) / nbytes
        print(f"{nbytes / 1e6:.0f} MB at 20 Mbit/s, {name}: {elapsed_s:.1f} s, {sent:.2f} times the folder sent")

    (first,) = add_workers(site, ENCODE_S)
    put(first, "alone")
    laptop, *_ = add_workers(site, None, ENCODE_S, ENCODE_S)
    put(first, "with two other workers")
    put(laptop, "without an encoder, to three workers")


def measure_memory(site):
    (sender,) = add_workers(site, 2 * ENCODE_S, flags="--memory 128MiB --disk 256MiB")
    sender.write("fill.py", FILL)
    sender.succeed("python fill.py")
    add_workers(site, *[2 * ENCODE_S] * 7)
    folder, process = add_folder(site, 200, read_originals(KINDS[0])), Path(f"/proc/{sender.node.pid}")

    def read_mib(field):
        return int((process / "status").read_text().split(f"{field}:")[1].split()[0]) / 1024

    (process / "clear_refs").write_text("5")  # Resets the peak.
    before_mib, elapsed_s = read_mib("VmRSS"), time_command(sender, f"edgecache put {folder}")
    print(f"A full node of 128 MiB sends 200 photographs in {elapsed_s:.1f} s; encodes: {count_encodes(site.devices)}")
    print(f"RSS: {before_mib:.0f} MiB before, {read_mib('VmHWM'):.0f} MiB at its peak")


def measure_real_model(site):
    site.models = site.directory / "models"
    download = [Path(sys.executable).with_name("edgecache-encoder"), "download", "dinov2-small", "--to", site.models]
    subprocess.run(download, check=True, capture_output=True)
    devices = add_workers(site, 0, 0, 0, 0, model="dinov2-small")
    for device in devices:  # This waits for the model.
        device.succeed(f"edgecache put {add_folder(site, 1, SMALL)}/0000.jpg")
    rows = devices[0].json(f"edgecache put {add_folder(site, COUNT, SMALL)}")
    print("dinov2-small:", json.dumps(Counter(f"{row['source']} {row['node']}" for row in rows), sort_keys=True))


PARTS = {
    "folder": measure_folder,
    "scaling": measure_scaling,
    "slow-link": measure_slow_link,
    "memory": measure_memory,
    "real-model": measure_real_model,
}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", default=list(PARTS))
    for part in parser.parse_args().parts:
        if part not in PARTS:
            parser.error(f"unknown part {part!r}; choose from {', '.join(PARTS)}")
        with tempfile.TemporaryDirectory() as directory:
            site = Site(Lan(), Path(directory))
            try:
                site.lan.add_switch()
                PARTS[part](site)
            finally:
                site.close()
                site.lan.remove()


if __name__ == "__main__":
    main()
