"""Ordinary jobs from the manual. As a program, this runs one job in a directory and prints its counts as JSON.

The same code runs against every release, so it uses only public interfaces. Inputs are seeded, and most requests are
sent one at a time, so that the counts depend little on the machine's speed.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path

import edgecache
import numpy as np
from edgecache import EdgeCacheError, SyncClient
from edgecache.protocol.function_encoders import is_calls_version

from benchmarks.support.servers import retain_freed_memory
from tests.system.nodes import photo

from .counts import FAILED, MEMORY, SYNCS, TIERS, WRONG
from .model import ENCODE_S, NAME, TOKENS, Fast, Model, Retrained, Shape, digest_of, features_of, make_digests, spec_of
from .rollout import rollout
from .site import Device, Site
from .slow_card import slow_card
from .weak_link import weak_link

SMALL = Device("small", memory_mib=12, disk_mib=48)
MEDIUM = Device("medium", memory_mib=18, disk_mib=60)
SERVER = Device("server", memory_mib=36, disk_mib=84)
ENCODING_SERVER = replace(SERVER, encoder=spec_of(Model))
EMBEDDING = 1, 768
BATCH = 32


def kiosks(site: Site) -> None:
    """Two kiosks show a catalog in which a few products are popular. One has no encoder."""
    start_full(site, SMALL, replace(MEDIUM, encoder=spec_of(Model)), SERVER)
    site.begin()
    clients = site.connect(SMALL), site.connect(MEDIUM)
    catalog = make_images(250)
    shown = draw_popular(catalog, 1400)
    for turn, image in enumerate(shown):
        encode(site, clients[turn % 2], [image])
    site.finish(list_digests(shown))


def folder(site: Site) -> None:
    """A folder is indexed, survives more than a disk of frames, and is indexed again and searched."""
    start_full(site, SMALL, MEDIUM, ENCODING_SERVER)
    site.begin()
    images = make_images(80)
    photos = site.directory / "photos"
    photos.mkdir()
    for number, image in enumerate(images):
        (photos / f"{number}.jpg").write_bytes(image)
    index = "edgecache", "put", "--label", "--prune", photos, "--url", site.nodes[SERVER.name].url
    site.run(*index)
    site.fill(SERVER, 1050, encoder="frames")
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
    device = Device("camera", 8, 256, encoder=spec_of(Fast), flags=("--disk-admit", "second-use"))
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
    digests = make_digests(285)
    store(site, site.connect(SERVER), digests)
    site.begin()
    client = site.connect(SMALL)
    hot, data_set = digests[:45], digests[45:]
    rng = random.Random(0)
    for _ in range(10):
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
    images = make_images(90)
    encode(site, site.connect(SERVER), images)
    site.settle()
    site.stop(SERVER)
    site.start(MEDIUM)
    read(site, site.connect(MEDIUM), list_digests(images) * 2)
    site.finish(list_digests(images), copies=1)


def restart(site: Site) -> None:
    """A device restarts, and misses some corrections and deletes meanwhile."""
    device = replace(MEDIUM, memory_mib=48)  # With less, timing decides which entries are in memory afterward.
    start_full(site, SMALL, device, SERVER)
    digests = make_digests(360)
    store(site, site.connect(device), digests)
    site.begin()
    corrected, deleted, unchanged = digests[:50], digests[50:100], digests[100:]
    site.stop(device)
    client = site.connect(SERVER)
    for digest in corrected:
        site.counts[FAILED] += not client.put(digest, -features_of(digest))
    for digest in deleted:
        site.counts[FAILED] += not client.forget(digest)
    site.start(device)
    client = site.connect(device)
    site.counts[WRONG] += len(client.get_many(deleted))
    for digest in corrected:
        site.check(client.get(digest), -features_of(digest))
    site.settle(quiet_s=2.0)
    read(site, client, unchanged)
    site.finish(corrected + unchanged)


def retraining(site: Site) -> None:
    """The server restarts with a retrained model, and the owner invalidates the old version."""
    start_full(site, SMALL, MEDIUM, ENCODING_SERVER)
    images = make_images(80)
    encode(site, site.connect(SMALL), images)
    site.begin()
    site.stop(SERVER)
    site.start(replace(SERVER, encoder=spec_of(Retrained)))
    site.run("edgecache", "invalidate", "--encoder", NAME, "--version", "2", "--url", site.nodes[SERVER.name].url)
    site.settle(quiet_s=2.0)
    for device in SMALL, MEDIUM:
        with SyncClient(site.nodes[device.name].url, encoder=NAME) as client:
            encode(site, client, images, version="2")
    site.finish(list_digests(images), version="2")


def function(site: Site) -> None:
    """Two devices run the same cached function over the same images, six times each."""
    # If the results did not fit in memory, timing would decide which of them stay there.
    start_full(site, replace(SMALL, memory_mib=36), replace(MEDIUM, memory_mib=36), SERVER)
    site.begin()
    shape = 160, 384
    images = make_images(80)

    def embed(image: bytes) -> np.ndarray:
        site.counts["encodes"] += 1
        time.sleep(ENCODE_S)
        return features_of(digest_of(image), shape)

    for device in SMALL, MEDIUM:
        cached = edgecache.cached(embed, name=NAME, version="1", client=site.connect(device))
        for image in images * 6:
            site.counts[WRONG] += not np.array_equal(cached(image), features_of(digest_of(image), shape))
    entries = site.connect(SERVER).entries()
    site.finish([entry.digest for entry in entries if not is_calls_version(entry.encoder, entry.version)])


def training(site: Site) -> None:
    """An unmodified training script runs under `edgecache run`."""
    start_full(site, SMALL, MEDIUM, SERVER)
    site.begin()
    epochs = "frozen", "frozen", "frozen", "tuned", "frozen", "frozen"
    hits = run_script(site, SERVER, "benchmarks.compare.train", site.directory / "model", "8", *epochs)
    assert hits, "nothing was cached"
    site.finish([])


def frozen_tower(site: Site) -> None:
    """Under `edgecache run`, a head trains on a frozen tower whose features nearly fill a lone node."""
    device = Device("workstation", 16, 32)
    site.start(device)
    hits = run_script(site, device, "benchmarks.compare.train", site.directory / "model", "90", *["frozen"] * 4)
    assert hits, "nothing was cached"
    site.finish([])


def set_option(site: Site) -> None:
    """Under `edgecache run`, a program in plain torch sets an option on its model before each call."""
    device = Device("workstation", 64, 64)
    site.start(device)
    run_script(site, device, "benchmarks.compare.set_option")
    site.finish([])


def new_devices(site: Site) -> None:
    """Three new devices have the default sizes. One stores a few embeddings, and another reads them twice."""
    writer = Device("writer")
    reader = Device("reader")
    site.start(writer, reader, Device("idle"))
    site.begin(quiet_s=4.0)  # Entries that are stored right after a join may be placed differently.
    digests = make_digests(100)
    store_many(site, site.connect(writer), digests, EMBEDDING)
    site.settle(quiet_s=2.0)
    read(site, site.connect(reader), digests * 2, EMBEDDING)
    site.finish(digests, quiet_s=2.0)
    assert site.counts["hits: peer"], "no hit came from a peer"


def full_disks(site: Site) -> None:
    """A kiosk shows its catalog by day. Each night, a job reads one-off images or a data set, both beyond the disks.

    LRU would lose the catalog every night, so it hits in the morning only as far as the disks' reserves have grown.
    """
    shape = 128, 384  # The disks together hold about 1,200 such entries.
    devices = Device("kiosk", 2, 16), Device("office", 3, 20), Device("server", 4, 28)
    site.start(*devices)
    kiosk = site.connect(devices[0])
    server = site.connect(devices[2])
    catalog = make_digests(300)  # Too large for the memories to keep.
    nights = [("one-off images", make_digests(1300, f"night {night}")) for night in range(3)]
    nights += [("data set", make_digests(1500, "sample"))] * 3
    rng = random.Random(0)
    for kind, digests in nights:
        for _ in range(3):
            site.counts["misses: catalog"] += read_through(site, kiosk, rng.sample(catalog, len(catalog)), shape)
        site.counts[f"misses: {kind}"] += read_through(site, server, digests, shape)
    assert all(node.get("/v1/stats").json()["tiers"]["disk"]["evictions"] for node in site.nodes.values())
    site.finish([], quiet_s=2.0)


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


@dataclass(frozen=True, slots=True)
class Job:
    run: Callable[[Site], None]
    main_counts: tuple[str, ...]
    """The counts, or kinds of count, that the job is there to watch."""
    since: str = "0.1.0"
    """The first release with the features that it needs."""
    limits_links: bool = False


TRAFFIC = "MB sent", "MB written"

JOBS = {
    "restart": Job(restart, ("hits", *TRAFFIC)),
    "retraining": Job(retraining, ("encodes", "hits: peer", *TRAFFIC)),
    "folder": Job(folder, ("encodes", "hits: peer", *TRAFFIC)),
    "kiosks": Job(kiosks, ("encodes", "hits", *TRAFFIC)),
    "function": Job(function, ("encodes", "hits", *TRAFFIC)),
    "full-disks": Job(full_disks, ("misses", "hits: peer", *TRAFFIC)),
    "rollout": Job(rollout, ("encodes", "hits"), since="0.9.0"),
    "training": Job(training, ("encodes",), since="0.4.0"),
    "camera": Job(camera, ("encodes", "MB sent", "MB written: server")),
    "large-epochs": Job(large_epochs, ("hits", "MB sent")),
    "large-puts": Job(large_puts, TRAFFIC),
    "frozen-tower": Job(frozen_tower, ("encodes", "hits: disk", "MB written"), since="0.4.0"),
    "second-site": Job(second_site, ("encodes", "hits", "bucket requests")),
    "small-epochs": Job(small_epochs, ("hits",)),
    "set-option": Job(set_option, ("encodes",), since="0.8.0"),
    "new-devices": Job(new_devices, (MEMORY, "hits")),
    "slow-card": Job(slow_card, (SYNCS,)),
    "replayed-log": Job(replayed_log, ("encodes", "hits", "MB sent")),
    # Slow reads are no main count, because there should be none.
    "weak-link": Job(weak_link, ("hits: peer", "MB sent"), limits_links=True),
}


def start_full(site: Site, *devices: Device) -> None:
    site.start(*devices)
    site.fill(SERVER, 1260)


def make_images(count: int) -> list[bytes]:
    return list(map(photo, range(count)))


def run_script(site: Site, device: Device, module: str, *arguments: str | Path) -> int:
    """Run a script under `edgecache run`, count its encodes and wrong results, and return its hits."""
    script = sys.executable, "-m", module, *arguments
    process = site.run("edgecache", "run", "--json", "--url", site.nodes[device.name].url, *script)
    result = json.loads(process.stdout)
    hits = json.loads(process.stderr.splitlines()[-1])["hits"]
    site.counts[WRONG] += result["wrong"]
    site.counts["encodes"] += result["images"] - hits
    return hits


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


def read_through(site: Site, client: SyncClient, digests: Sequence[str], shape: Shape) -> int:
    """Read `digests` and store the misses, as a program with its own model does. Return the number of misses."""
    misses = 0
    for start in range(0, len(digests), BATCH):
        batch = digests[start : start + BATCH]
        hits = client.get_many(batch)
        for digest, hit in hits.items():
            site.check(hit, features_of(digest, shape))
        missing = [digest for digest in batch if digest not in hits]
        store_many(site, client, missing, shape)
        time.sleep(0.005 * len(missing))  # A model would leave the disks time to write.
        misses += len(missing)
    return misses


def main(job: str, directory: str) -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    retain_freed_memory()
    with ExitStack() as stack:
        site = Site(Path(directory), stack)
        JOBS[job].run(site)
    site.counts["CPU seconds"] += sum(os.times()[:4])
    print(json.dumps(site.counts))


if __name__ == "__main__":
    main(*sys.argv[1:])
