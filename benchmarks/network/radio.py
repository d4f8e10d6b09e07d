"""Measures six nodes with a cluster key on emulated links, beside redis-py and no cache. This needs root.

    python -m benchmarks.network.radio [--jobs JOB ...] [--links LINK ...] [--tasks TASK ...] [--bin DIR ...]

images    Random devices get 360 requests for 103 images, one at a time. The model sleeps for 150 ms.
results   One device stores results of 3.4 MB.
function  One device calls a cached function of 40 ms with new inputs, a second apart, and another repeats the calls.
client    A device without a node moves photographs and entries, beside curl. This job adds two slow uplinks.

These jobs run only if they are named:

fleet     The network appears at once for 48 running nodes.
shared    A node without a model indexes ten photographs of 4 MB, which two other members encode.
idle      Two nodes get no requests for two minutes.
"""

from __future__ import annotations

import argparse
import hashlib
import io
import json
import random
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import mean, median

import numpy as np
import redis

from benchmarks.support.report import Table, processor, seconds

from .radio_client import HEADINGS, TASKS, measure_client, time_command, write_photographs
from .radio_lab import BIN, CHANNELS, LINKS, SUBNET, Channel, Lab, new_image, wait_until
from .radio_model import compute_features

NODES = 6
FLEET_NODES = 48
ENCODE_S = 0.15
SHAPE = 196, 768
REQUESTS = 360
IMAGES = 103
GAP_S = 0.05
RESULT_SHAPE = 729, 1152
RESULTS = 6
SETTLE_S = 12.0  # A new ring takes effect, and hints are delivered, within this time.
IDLE_S = 120.0
PHOTOGRAPHS = 10
PHOTOGRAPH_BYTES = 4_000_000

_FUNCTION_PROGRAM = """
import json, sys, time
import edgecache, numpy

calls = []

def plain(number):
    calls.append(number)
    time.sleep(0.04)
    return numpy.random.default_rng(number).standard_normal(768, "float32")

def measure(function, number):
    started = time.monotonic()
    function(number)
    return time.monotonic() - started

cached = edgecache.cached(plain, name="mine", version="1")
for number in range(5):
    cached(1000 * int(sys.argv[1]) + number)
rows = []
for number in range(20):
    time.sleep(0.8 + 0.017 * number)
    rows.append([measure(cached, number), number not in calls, measure(plain, number)])
print(json.dumps(numpy.mean(rows, axis=0).tolist()))
"""

Trace = Sequence[tuple[int, bytes]]
Rows = list[list[str]]


def _make_trace() -> Trace:
    """Return the device and the image of each request."""
    rng = random.Random(0)
    images = [new_image() for _ in range(IMAGES)]
    images += rng.choices(images, k=REQUESTS - IMAGES)
    rng.shuffle(images)
    return [(rng.randint(1, NODES), image) for image in images]


def _summarize(requests: Sequence[tuple[str | None, float]], encodes: int, holders: float, nbytes: int) -> list[str]:
    """Format the source and latency of each request, and the totals of their run."""
    latencies = [latency_s for _, latency_s in requests]
    remote = [latency_s for source, latency_s in requests if source == "peer"]
    return [
        f"{mean(source != 'encoder' for source, _ in requests):.0%}",
        str(encodes),
        f"{holders:.1f}",
        f"{nbytes / 1e6:.0f} MB",
        seconds(median(remote)) if remote else "",
        seconds(mean(latencies)),
        seconds(np.quantile(latencies, 0.99)),
    ]


def _replay_on_nodes(lab: Lab, trace: Trace) -> list[str]:
    lab.start_cluster(NODES, encode_s=ENCODE_S, shape=SHAPE)
    time.sleep(SETTLE_S)
    encodes = lab.count_encodes()
    nbytes = lab.sent_bytes()
    requests = []
    for device, image in trace:
        response = lab.encode(device, image)
        assert response.status in (200, 201), response
        requests.append((response.source, response.seconds))
        time.sleep(GAP_S)
    lab.wait_for_silence()
    holders = mean(map(lab.count_holders, {hashlib.sha256(image).hexdigest() for _, image in trace}))
    return _summarize(requests, lab.count_encodes() - encodes, holders, lab.sent_bytes() - nbytes)


def _replay_on_redis(lab: Lab, trace: Trace) -> list[str]:
    """Use one server on a further device. Its values have as many bytes as INT8 features."""
    lab.start(NODES + 1, "redis-server", "--protected-mode", "no", "--save", "")
    time.sleep(1)
    clients = {device: redis.Redis(f"{SUBNET}.{NODES + 1}", socket_timeout=60) for device in range(1, NODES + 1)}

    def read_through(client: redis.Redis, image: bytes) -> tuple[str, float]:
        started = time.monotonic()
        key = hashlib.sha256(image).digest()
        if client.get(key) is not None:
            return "peer", time.monotonic() - started
        client.set(key, compute_features(image, SHAPE, ENCODE_S).astype(np.int8).tobytes())
        return "encoder", time.monotonic() - started

    requests = []
    for device, image in trace:
        requests.append(lab.submit(device, read_through, clients[device], image).result())
        time.sleep(GAP_S)
    for client in clients.values():
        client.close()
    return _summarize(requests, sum(source == "encoder" for source, _ in requests), 1, lab.sent_bytes())


def _replay_without_cache(trace: Trace) -> list[str]:
    requests = []
    for _, image in trace:
        started = time.monotonic()
        compute_features(image, SHAPE, ENCODE_S)
        requests.append(("encoder", time.monotonic() - started))
    return _summarize(requests, len(trace), 0, 0)


def measure_images(channel: Channel, options: argparse.Namespace) -> Rows:
    trace = _make_trace()
    with Lab(channel, NODES, options.bin) as lab:
        rows = [["edgecache", *_replay_on_nodes(lab, trace)]]
    if not options.no_baselines:
        with Lab(channel, NODES + 1) as lab:
            uncached = lab.submit(1, _replay_without_cache, trace)
            rows.append(["redis-py", *_replay_on_redis(lab, trace)])
            rows.append(["none", *uncached.result()])
    return rows


def measure_results(channel: Channel, options: argparse.Namespace) -> Rows:
    headers = {"Content-Type": "application/x-npy", "EdgeCache-Fill": "true"}
    digests = [hashlib.sha256(b"%d" % number).hexdigest() for number in range(RESULTS)]
    with Lab(channel, NODES, options.bin) as lab:
        lab.start_cluster(NODES)
        time.sleep(SETTLE_S)
        nbytes = lab.sent_bytes()
        latencies = []
        for digest in digests:
            file = io.BytesIO()
            np.save(file, compute_features(digest.encode(), RESULT_SHAPE, 0))
            path = f"/v1/features/{digest}?encoder=mine@1&exact=true"
            response = lab.request(1, "PUT", path, file.getvalue(), headers).result()
            assert response.status in (200, 201), response
            latencies.append(response.seconds)
            lab.wait_for_silence()
        time.sleep(SETTLE_S)
        holders = mean(lab.count_holders(digest, "mine@1") for digest in digests)
        crossings = (lab.sent_bytes() - nbytes) / RESULTS / file.tell()
    return [[f"{holders:.1f}", f"{crossings:.1f}", seconds(mean(latencies))]]


def measure_function(channel: Channel, options: argparse.Namespace) -> Rows:
    with Lab(channel, NODES, options.bin) as lab:
        lab.start_cluster(NODES)
        time.sleep(SETTLE_S)
        (lab.directory / "program.py").write_text(_FUNCTION_PROGRAM)
        miss_s, _, plain_s = json.loads(lab.run(1, "python", "program.py", "1"))
        repeat_s, hits, _ = json.loads(lab.run(2, "python", "program.py", "2"))
    return [[seconds(plain_s), seconds(miss_s), seconds(repeat_s), f"{hits:.0%}"]]


def measure_fleet(channel: Channel, options: argparse.Namespace) -> Rows:
    with Lab(channel, FLEET_NODES, options.bin) as lab:
        for device in lab.devices:
            lab.disconnect(device)
            lab.start_node(device)
            if device % 8 == 0:
                assert wait_until(lambda: all(map(lab.count_members, lab.nodes))), "the nodes have not started"
        started = time.monotonic()
        for device in lab.devices:
            lab.connect(device)
        outcome = "" if wait_until(lab.has_converged) else "not after "
        return [[outcome + seconds(time.monotonic() - started), f"{lab.sent_bytes() / 1e6:.0f} MB"]]


def measure_shared(channel: Channel, options: argparse.Namespace) -> Rows:
    with Lab(channel, 3, options.bin) as lab:
        for device in 2, 3:
            lab.start_node(device, encode_s=ENCODE_S, shape=SHAPE)
        lab.wait_for_cluster(has_models=True)
        lab.start_cluster(1)
        time.sleep(SETTLE_S)
        write_photographs(lab.directory / "folder", PHOTOGRAPHS, PHOTOGRAPH_BYTES)
        encodes = lab.count_encodes()
        run = time_command(lab, "edgecache put --label folder")
        encodes = lab.count_encodes() - encodes
    return [[run.result, str(encodes), seconds(run.elapsed_s), f"{run.sent_bytes / 1e6:.0f} MB"]]


def measure_idle(channel: Channel, options: argparse.Namespace) -> Rows:
    with Lab(channel, 2, options.bin) as lab:
        lab.start_cluster(2)
        time.sleep(SETTLE_S)
        nbytes = lab.sent_bytes()
        time.sleep(IDLE_S)
        idle_bytes = lab.sent_bytes() - nbytes
        assert idle_bytes > 0, "the gossip did not cross the link"
        assert lab.has_converged(), "the nodes lost each other"
        return [[f"{idle_bytes * 86_400 / IDLE_S / 1e6:.0f} MB"]]


JOBS = {
    "images": (
        measure_images,
        ["Cache", "Hits", "Encodes begun", "Holders", "On the air", "Remote hit", "Mean", "p99"],
    ),
    "results": (measure_results, ["Holders", "Times on the air", "Put"]),
    "function": (measure_function, ["No cache", "Miss", "Repeated on another device", "Hits there"]),
    "fleet": (measure_fleet, ["All have met", "On the air"]),
    "shared": (measure_shared, ["Result", "Encodes begun", "Time", "On the air"]),
    "idle": (measure_idle, ["Per day, in both directions"]),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--jobs", nargs="+", choices=[*JOBS, "client"], default=["images", "results", "function", "client"]
    )
    parser.add_argument("--links", nargs="+", choices=LINKS)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS), help="parts of the client job")
    parser.add_argument("--bin", nargs="+", type=Path, default=[BIN], help="installations that the devices use in turn")
    parser.add_argument("--no-baselines", action="store_true", help="measure only edgecache")
    options = parser.parse_args()
    options.bin = [directory.absolute() for directory in options.bin]
    for job in options.jobs:
        if job == "client":
            headings = HEADINGS
            rows = measure_client(options.links or list(LINKS), options.tasks, options.bin)
        else:
            measure, headings = JOBS[job]
            rows = [[link, *row] for link in options.links or CHANNELS for row in measure(LINKS[link], options)]
        print(Table(f"{job}, on {processor()}", ["Link", *headings], rows).markdown(), flush=True)


if __name__ == "__main__":
    main()
