"""Measures what fetches from peers cost on emulated links. This needs root, `tc` and redis-server.

    python -m benchmarks.network.fetches [--jobs JOB ...] [--bin DIR]

copies      Entries of 600 KB are fetched between entries of 100 KB, on a shared channel of 25 Mbit/s without losses.
holders     Eight clients read 100 KB from two holders that send 20 Mbit/s each. Each in turn then falls to 0.5 Mbit/s.
unknown     One of six devices, which are a round trip of 160 ms apart, is asked for hashes that nobody has.
photograph  A Python program encodes new files of 200 KB on its own node, with power saving. The model sleeps.
pause       100 KB are fetched about once a second on home Wi-Fi, over HTTP from a node and with redis-py from a server.
cloud       100 KB are fetched from a cloud node at 50 Mbit/s and a round trip of 50 ms, after pauses of two seconds.

The nodes have a cluster key. All jobs together take about six minutes. Use an idle machine.
"""

from __future__ import annotations

import argparse
import hashlib
import io
import itertools
import random
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import NamedTuple

import numpy as np
import redis

from benchmarks.support.checks import check_features
from benchmarks.support.report import processor

from .radio_lab import BIN, CHANNELS, SUBNET, Channel, Lab, Response, new_photograph, wait_until

READER = 1
HOLDERS = 2, 3
SMALL_SHAPE = 257, 384
LARGE_SHAPE = 780, 768
GOSSIP_S = 5.0
RECOVERY_S = 6.0
CLIENTS = 8
READS = 240
HEALTHY_MBIT = 20
WEAK_MBIT = 0.5
SAMPLES = 30
LARGE_SAMPLES = 10
PHOTOGRAPHS = 16
ENCODE_S = 0.15
ROUND_TRIP_S = 0.16
CLOUD_LINK = Channel(delay_ms=25, mbit=50)
CLOUD_SAMPLES = 7
CLOUD_PAUSE_S = 2.0
ENCODE_FILES = """
import sys, time, edgecache
with edgecache.SyncClient() as cache:
    for path in sys.argv[1:]:
        time.sleep(0.7)
        started = time.monotonic()
        assert cache.encode(path).source == "encoder"
        print(time.monotonic() - started)
"""

Rows = Iterator[tuple[str, str]]


class Entry(NamedTuple):
    path: str
    features: np.ndarray


@contextmanager
def start_site(programs: Path) -> Iterator[Lab]:
    """Start a reader and two holders. They have room for every entry, so that no repair adds to the traffic."""
    with Lab(CHANNELS["cable"], 3, [programs]) as lab:
        lab.start_cluster(3, "--disk", "0", "--memory", "512MiB")
        yield lab


def put_new_entry(lab: Lab, device: int, rng: np.random.Generator, shape: tuple[int, int]) -> Entry:
    path = f"/v1/features/{rng.bytes(32).hex()}?encoder=tokens{shape[0]}@1"
    features = rng.standard_normal(shape, np.float32)
    body = io.BytesIO()
    np.save(body, features)
    response = lab.request(device, "PUT", path, body.getvalue(), {"Content-Type": "application/x-npy"}).result()
    assert response.status in (200, 201, 204), response
    return Entry(path, features)


def store_entries(lab: Lab, count: int, shape: tuple[int, int]) -> list[Entry]:
    """Return `count` new entries that both holders have and the reader lacks."""
    rng = np.random.default_rng(shape)
    entries: list[Entry] = []
    while len(entries) < count:
        entry = put_new_entry(lab, HOLDERS[0], rng, shape)
        statuses = [lab.request(device, "HEAD", f"{entry.path}&source=local").result().status for device in lab.devices]
        if statuses == [404, 200, 200]:
            entries.append(entry)
    return entries


def check_fetch(response: Response, entry: Entry, source: str = "peer") -> None:
    assert (response.status, response.source) == (200, source), (response.status, response.source)
    check_features(np.load(io.BytesIO(response.body)), entry.features)


def time_fetch(lab: Lab, entry: Entry, source: str = "peer") -> float:
    response = lab.request(READER, "GET", entry.path).result()
    check_fetch(response, entry, source)
    return response.seconds


def measure_copies(programs: Path) -> Rows:
    with start_site(programs) as lab:
        small = iter(store_entries(lab, 3 * LARGE_SAMPLES, SMALL_SHAPE))
        large = store_entries(lab, LARGE_SAMPLES, LARGE_SHAPE)
        lab.set_channel(Channel(delay_ms=3, mbit=25))
        time.sleep(GOSSIP_S)
        copies = 0.0
        for entry in large:
            for other in itertools.islice(small, 3):
                time_fetch(lab, other)
                time.sleep(0.2)
            sent_bytes = lab.sent_bytes()
            time_fetch(lab, entry)
            time.sleep(0.5)  # A canceled copy may still be on its way.
            copies += (lab.sent_bytes() - sent_bytes) / entry.features.size
    yield "Copies of a 600 KB entry that cross the channel, with all headers", f"{copies / len(large):.2f}"


def limit_uplink(lab: Lab, device: int, mbit: float) -> None:
    lab.run(device, *f"tc qdisc replace dev wlan0 root tbf rate {mbit}mbit burst 16kb latency 50ms".split())


def read_together(lab: Lab, entries: Sequence[Entry], weakened: int | None = None) -> tuple[float, list[float]]:
    """Return the time of all reads and of each. The link of `weakened` slows after the first quarter of them."""

    def read(index: int) -> Response:
        if weakened is not None and index == len(entries) // 4:
            limit_uplink(lab, weakened, WEAK_MBIT)
        return lab.request(READER, "GET", entries[index].path).result()

    started = time.monotonic()
    with ThreadPoolExecutor(CLIENTS) as clients:
        responses = list(clients.map(read, range(len(entries))))
    total_s = time.monotonic() - started
    for response, entry in zip(responses, entries, strict=True):
        check_fetch(response, entry)
    return total_s, [response.seconds for response in responses]


def measure_holders(programs: Path) -> Rows:
    with start_site(programs) as lab:
        entries = iter(store_entries(lab, 2 * READS, SMALL_SHAPE))
        for device in HOLDERS:
            limit_uplink(lab, device, HEALTHY_MBIT)
        time.sleep(GOSSIP_S)
        total_s, _ = read_together(lab, list(itertools.islice(entries, READS)))
        yield f"{READS} reads by eight clients, from two healthy holders on separate links", f"{total_s:.1f} s"
        times_s = []
        for device in HOLDERS:
            time.sleep(RECOVERY_S)
            times_s += read_together(lab, list(itertools.islice(entries, READS // 2)), device)[1]
            limit_uplink(lab, device, HEALTHY_MBIT)
    yield "The slowest read with one weak holder", f"{max(times_s):.1f} s"
    yield "The median read with one weak holder", format_median(times_s)


def measure_unknown(programs: Path) -> Rows:
    with Lab(Channel(delay_ms=1000 * ROUND_TRIP_S / 2), 6, [programs]) as lab:
        lab.start_cluster(6)
        body = io.BytesIO()
        np.save(body, np.ones((1, 8), np.float32))
        digests = (hashlib.sha256(b"%d" % number).hexdigest() for number in range(SAMPLES + 1))
        known, *unknown = (f"/v1/features/{digest}?encoder=mine@1" for digest in digests)
        lab.request(READER, "PUT", known, body.getvalue(), {"Content-Type": "application/x-npy"}).result()
        time.sleep(2 * GOSSIP_S)
        responses = [lab.request(READER, "GET", path).result() for path in unknown]
    assert all(response.status == 404 and response.seconds >= ROUND_TRIP_S for response in responses), responses
    slow = sum(response.seconds > 1.75 * ROUND_TRIP_S for response in responses)
    yield f"Unknown hashes that take two round trips, of {SAMPLES}", str(slow)


def measure_photograph(programs: Path) -> Rows:
    with Lab(CHANNELS["power-saving"], 3, [programs]) as lab:
        lab.start_cluster(3, encode_s=ENCODE_S, shape=SMALL_SHAPE)
        time.sleep(GOSSIP_S)
        names = [f"{number}.jpg" for number in range(1 + PHOTOGRAPHS)]
        for name in names:
            (lab.directory / name).write_bytes(new_photograph(200_000))
        _, *times_s = map(float, lab.run(READER, "python", "-c", ENCODE_FILES, *names).split())  # The first connects.
    yield "A photograph's miss from Python, with power saving and a model of 150 ms", format_median(times_s)


def set_slow_start(lab: Lab, device: int, value: int) -> None:
    """Change the setting of one device. Each network namespace has its own."""
    lab.run(device, "sh", "-c", f"echo {value} > /proc/sys/net/ipv4/tcp_slow_start_after_idle")


def measure_pause(programs: Path) -> Rows:
    home = CHANNELS["home"]
    lossless = replace(home, loss=0)  # Its times vary less. It comes first, because TCP remembers losses.
    settings = [
        ("A fetch after a pause, without losses", lossless, 1, SAMPLES // 3),
        ("The same with `tcp_slow_start_after_idle=0`", lossless, 0, SAMPLES // 3),
        ("A fetch after a pause, with 0.5% loss", home, 1, SAMPLES),
        ("The same with `tcp_slow_start_after_idle=0`", home, 0, SAMPLES),
        ("The same with power saving instead", CHANNELS["power-saving"], 1, SAMPLES),
    ]
    rng = random.Random(0)
    value = rng.randbytes(SMALL_SHAPE[0] * SMALL_SHAPE[1])
    floor_ms = 2 * home.delay_ms + 8 * len(value) / home.mbit / 1000
    yield "One round trip and 100 KB at the rate of home Wi-Fi", f"{floor_ms:.0f} ms"
    with start_site(programs) as lab, redis.Redis(f"{SUBNET}.{HOLDERS[0]}", socket_timeout=60) as client:

        def time_redis() -> float:
            started = time.monotonic()
            assert client.get("entry") == value
            return time.monotonic() - started

        lab.start(HOLDERS[0], "redis-server", "--protected-mode", "no", "--save", "")
        entries = iter(store_entries(lab, sum(count for *_, count in settings), SMALL_SHAPE))
        lab.set_channel(lossless)
        time.sleep(GOSSIP_S)
        lab.submit(READER, client.set, "entry", value).result()
        for label, channel, slow_start, count in settings:
            lab.set_channel(channel)
            for device in lab.devices:
                set_slow_start(lab, device, slow_start)
            ours_s = []
            theirs_s = []
            for entry in itertools.islice(entries, count):
                time.sleep(rng.uniform(0.3, 0.6))  # A fixed pause would keep step with a dozing radio.
                ours_s.append(time_fetch(lab, entry))
                time.sleep(rng.uniform(0.3, 0.6))
                theirs_s.append(lab.submit(READER, time_redis).result())
            yield label, f"{format_median(ours_s)} (Redis: {format_median(theirs_s)})"


def measure_cloud(programs: Path) -> Rows:
    writer = 2
    server = 3
    settings = [
        ("A hit on a cloud node after a pause", None),
        ("The same with `tcp_slow_start_after_idle=0` on the device", READER),
        ("The same with that setting on the server instead", server),
    ]
    floor_ms = 2 * CLOUD_LINK.delay_ms + 8 * SMALL_SHAPE[0] * SMALL_SHAPE[1] / CLOUD_LINK.mbit / 1000
    yield "One round trip of 50 ms and 100 KB at 50 Mbit/s", f"{floor_ms:.0f} ms"
    with Lab(CLOUD_LINK, 3, [programs]) as lab:
        lab.start_node(server, "--role", "cloud", "--no-mdns")
        assert wait_until(lambda: lab.request(server, "GET", "/readyz").result().status == 200)
        for device in READER, writer:  # Without mDNS, they are separate sites.
            lab.start_node(device, "--no-mdns", "--cloud", f"edgecache://{SUBNET}.{server}:7441")
        assert wait_until(lambda: lab.count_members(READER) == lab.count_members(writer) == 1)
        rng = np.random.default_rng(0)
        for label, tuned in settings:
            entries = [put_new_entry(lab, writer, rng, SMALL_SHAPE) for _ in range(CLOUD_SAMPLES)]
            lab.wait_for_silence()
            for device in READER, server:
                set_slow_start(lab, device, int(device != tuned))
            times_s = []
            for entry in entries:
                time.sleep(CLOUD_PAUSE_S)
                times_s.append(time_fetch(lab, entry, "cloud"))
            yield label, format_median(times_s)


def format_median(times_s: Sequence[float]) -> str:
    return f"{1000 * median(times_s):.0f} ms"


JOBS = {
    "copies": measure_copies,
    "holders": measure_holders,
    "unknown": measure_unknown,
    "photograph": measure_photograph,
    "pause": measure_pause,
    "cloud": measure_cloud,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, default=list(JOBS), metavar="JOB")
    parser.add_argument("--bin", type=Path, default=BIN, metavar="DIR", help="the programs of another installation")
    options = parser.parse_args()
    print(f"{processor()}\n\n| On emulated links | Result |\n|---|--:|")
    for job in options.jobs:
        for label, result in JOBS[job](options.bin.absolute()):
            print(f"| {label} | {result} |", flush=True)


if __name__ == "__main__":
    main()
