"""Ordinary jobs from the manual. As a program, this runs one job in a directory and prints its counts as JSON.

The same code runs against every release, so it uses only public interfaces. Inputs are seeded, and requests are sent
one at a time, so that the counts depend little on the machine's speed.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import edgecache
import numpy as np
from edgecache import EdgeCacheError, SyncClient

from benchmarks.support.servers import retain_freed_memory
from tests.system.nodes import photo

from .counts import FAILED, TIERS, WRONG
from .model import ENCODE_S, NAME, TOKENS, Shape, digest_of, features_of
from .site import Device, Site

SMALL = Device("small", memory_mib=4, disk_mib=16)
MEDIUM = Device("medium", memory_mib=6, disk_mib=20)
SERVER = Device("server", memory_mib=12, disk_mib=28)
ENCODING_SERVER = replace(SERVER, encoder="Model")
EMBEDDING = 1, 768
BATCH = 32


def kiosks(site: Site) -> None:
    """Two kiosks show a catalog in which a few products are popular. One has no encoder."""
    start_full(site, SMALL, replace(MEDIUM, encoder="Model"), SERVER)
    site.begin()
    clients = site.connect(SMALL), site.connect(MEDIUM)
    catalog = make_images(70)
    shown = draw_popular(catalog, 400)
    for turn, image in enumerate(shown):
        encode(site, clients[turn % 2], [image])
    site.finish(list_digests(shown))


def folder(site: Site) -> None:
    """A folder is indexed, survives more than a disk of frames, and is indexed again and searched."""
    start_full(site, SMALL, MEDIUM, ENCODING_SERVER)
    site.begin()
    images = make_images(40)
    photos = site.directory / "photos"
    photos.mkdir()
    for number, image in enumerate(images):
        (photos / f"{number}.jpg").write_bytes(image)
    index = "edgecache", "put", "--label", "--prune", photos, "--url", site.nodes[SERVER.name].url
    site.run(*index)
    site.fill(SERVER, 350, encoder="frames")
    site.run(*index)
    client = site.connect(SMALL)
    names = {digest_of(image): f"{number}.jpg" for number, image in enumerate(images)}
    matches = client.similar(images[0], k=len(images))
    site.counts[FAILED] += len(images) - 1 - len(matches)
    for match in matches:
        site.counts[WRONG] += [Path(label.name).name for label in match.labels] != [names[match.digest[-64:]]]
    read(site, client, list_digests(images))
    site.finish(list_digests(images))


def camera(site: Site) -> None:
    """A camera's device spares its card with `--disk-admit second-use` beside a server. No frame repeats."""
    device = Device("camera", 8, 256, encoder="Fast", flags=("--disk-admit", "second-use"))
    site.start(device, Device("server", 64, 1024))
    site.begin()
    client = site.connect(device)
    frames = make_images(300)
    encode(site, client, frames)
    site.finish(list_digests(frames), copies=1)


def small_epochs(site: Site) -> None:
    """An evaluation reads embeddings that would fit in a memory that is full. Passes 3 to 5 count."""
    device = Device("workstation", 32, 512)
    site.start(device)
    site.fill(device, 400, fills_disks=False)
    client = site.connect(device)
    digests = make_digests(4000)
    store_many(site, client, digests, EMBEDDING)
    site.settle()
    read(site, client, digests * 2, EMBEDDING)
    site.begin()
    read(site, site.connect(device), digests * 3, EMBEDDING)
    site.finish(digests, copies=1)


def large_epochs(site: Site) -> None:
    """Shuffled epochs read twice a device's memory, while another program keeps reading a few entries."""
    start_full(site, SMALL, MEDIUM, SERVER)
    digests = make_digests(95)
    store(site, site.connect(SERVER), digests)
    site.begin()
    client = site.connect(SMALL)
    hot, data_set = digests[:15], digests[15:]
    rng = random.Random(0)
    for _ in range(4):
        for digest in hot * 2:
            site.check(client.get(digest), features_of(digest))
        read(site, client, rng.sample(data_set, len(data_set)))
    site.finish(digests)


def large_puts(site: Site) -> None:
    """A program puts exact feature maps of 1 and 10 MB, on either side of its node's upload queue of 8 MiB."""
    writer, reader = Device("workstation", 64, 256), Device("server", 128, 512)
    site.add_bucket()
    site.start(writer, reader)
    site.begin()
    shapes = dict(zip(make_digests(12), [(250, 1000), (250, 1000), (2500, 1000)] * 4, strict=True))
    client = site.connect(writer)
    for digest, shape in shapes.items():
        site.counts[FAILED] += not client.put(digest, features_of(digest, shape), exact=True)
    site.settle(quiet_s=2.0)
    client = site.connect(reader)
    for digest, shape in shapes.items():
        site.check(client.get(digest), features_of(digest, shape))
    site.finish(list(shapes))


def second_site(site: Site) -> None:
    """A new site reads from the bucket what another has encoded."""
    site.add_bucket()
    site.start(ENCODING_SERVER)
    images = make_images(30)
    encode(site, site.connect(SERVER), images)
    site.settle()
    site.stop(SERVER)
    site.start(MEDIUM)
    read(site, site.connect(MEDIUM), list_digests(images) * 2)
    site.finish(list_digests(images), copies=1)


def restart(site: Site) -> None:
    """A device restarts, and misses some corrections and deletes meanwhile."""
    start_full(site, SMALL, MEDIUM, SERVER)
    digests = make_digests(70)
    store(site, site.connect(MEDIUM), digests)
    site.begin()
    corrected, deleted, unchanged = digests[:10], digests[10:20], digests[20:]
    site.stop(MEDIUM)
    client = site.connect(SERVER)
    for digest in corrected:
        site.counts[FAILED] += not client.put(digest, -features_of(digest))
    for digest in deleted:
        site.counts[FAILED] += not client.forget(digest)
    site.start(MEDIUM)
    client = site.connect(MEDIUM)
    site.counts[WRONG] += len(client.get_many(deleted))
    for digest in corrected:
        site.check(client.get(digest), -features_of(digest))
    site.settle(quiet_s=2.0)
    read(site, client, unchanged)
    site.finish(corrected + unchanged)


def retraining(site: Site) -> None:
    """The server restarts with a retrained model, and the owner invalidates the old version."""
    start_full(site, SMALL, MEDIUM, ENCODING_SERVER)
    images = make_images(30)
    encode(site, site.connect(SMALL), images)
    site.begin()
    site.stop(SERVER)
    site.start(replace(SERVER, encoder="Retrained"))
    site.run("edgecache", "invalidate", "--encoder", NAME, "--version", "2", "--url", site.nodes[SERVER.name].url)
    site.settle(quiet_s=2.0)
    for device in SMALL, MEDIUM:
        with SyncClient(site.nodes[device.name].url, encoder=NAME) as client:
            encode(site, client, images, version="2")
    site.finish(list_digests(images), version="2")


def function(site: Site) -> None:
    """Two devices run the same cached function over the same images, twice each."""
    start_full(site, SMALL, MEDIUM, SERVER)
    site.begin()
    shape = 64, 384
    images = make_images(40)

    def embed(image: bytes) -> np.ndarray:
        site.counts["encodes"] += 1
        time.sleep(ENCODE_S)
        return features_of(digest_of(image), shape)

    for device in SMALL, MEDIUM:
        cached = edgecache.cached(embed, name=NAME, version="1", client=site.connect(device))
        for image in images * 2:
            site.counts[WRONG] += not np.array_equal(cached(image), features_of(digest_of(image), shape))
    site.finish([entry.digest for entry in site.connect(SERVER).entries()])


def training(site: Site) -> None:
    """An unmodified training script runs under `edgecache run`."""
    start_full(site, SMALL, MEDIUM, SERVER)
    site.begin()
    script = sys.executable, "-m", "benchmarks.compare.train", site.directory / "model"
    process = site.run("edgecache", "run", "--json", "--url", site.nodes[SERVER.name].url, *script)
    result = json.loads(process.stdout)
    summary = json.loads(process.stderr.splitlines()[-1])
    assert summary["hits"], f"nothing was cached: {summary}"
    site.counts[WRONG] += result["wrong"]
    site.counts["encodes"] += result["images"] - summary["hits"]
    site.finish([])


def replayed_log(site: Site) -> None:
    """The simulator replays a log of three devices. It is wrong if it miscounts the requests or images."""
    images = draw_popular(make_digests(200), 600)
    log, output = site.directory / "access.csv", site.directory / "replay.json"
    rows = [f"{turn / 2},kiosk-{turn % 3},{image}\n" for turn, image in enumerate(images)]
    log.write_text("time,device,image\n" + "".join(rows))
    site.run("edgecache-sim", "cluster", "--workload", log, "--jobs", "1", "--json", output)
    report = json.loads(output.read_text())
    site.counts[WRONG] += abs(report["requests"] - len(images)) + abs(report["unique_images"] - len(set(images)))
    site.counts[FAILED] += report["failed"]
    site.counts["encodes"] = report["encodes"]
    site.counts["MB sent"] = report["bytes"]["lan"] / 1e6
    site.counts.update({f"hits: {tier}": report["answers"][tier] for tier in TIERS})


JOBS = {
    "restart": restart,
    "retraining": retraining,
    "folder": folder,
    "kiosks": kiosks,
    "function": function,
    "camera": camera,
    "large-epochs": large_epochs,
    "large-puts": large_puts,
    "small-epochs": small_epochs,
    "training": training,
    "second-site": second_site,
    "replayed-log": replayed_log,
}


def start_full(site: Site, *devices: Device) -> None:
    site.start(*devices)
    site.fill(SERVER, 420)


def make_images(count: int) -> list[bytes]:
    return list(map(photo, range(count)))


def make_digests(count: int) -> list[str]:
    return [digest_of(b"image %d" % number) for number in range(count)]


def list_digests(images: Iterable[bytes]) -> list[str]:
    return list(dict.fromkeys(map(digest_of, images)))


def draw_popular(items: Sequence, count: int) -> list:
    """Draw from `items` by Zipf's law."""
    return random.Random(0).choices(items, [1 / rank for rank in range(1, len(items) + 1)], k=count)


def encode(site: Site, client: SyncClient, images: Iterable[bytes], version: str = "1") -> None:
    for image in images:
        try:
            site.check(client.encode(image), features_of(digest_of(image), version=version))
        except EdgeCacheError:
            site.counts[FAILED] += 1


def store(site: Site, client: SyncClient, digests: Iterable[str]) -> None:
    for digest in digests:
        site.counts[FAILED] += not client.put(digest, features_of(digest), fill=True)


def store_many(site: Site, client: SyncClient, digests: Iterable[str], shape: Shape) -> None:
    for copies in client.put_many({digest: features_of(digest, shape) for digest in digests}, fill=True):
        site.counts[FAILED] += isinstance(copies, Exception) or not copies


def read(site: Site, client: SyncClient, digests: Sequence[str], shape: Shape = TOKENS) -> None:
    for start in range(0, len(digests), BATCH):
        batch = digests[start : start + BATCH]
        hits = client.get_many(batch)
        for digest in batch:
            site.check(hits.get(digest), features_of(digest, shape))


def main(job: str, directory: str) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    retain_freed_memory()
    with ExitStack() as stack:
        site = Site(Path(directory), stack)
        JOBS[job](site)
    site.counts["CPU seconds"] += sum(os.times()[:4])
    print(json.dumps(site.counts))


if __name__ == "__main__":
    main(*sys.argv[1:])
