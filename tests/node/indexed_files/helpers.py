"""Indexes files and stores camera frames on simulated devices whose disks hold about 20 images."""

import asyncio
from contextlib import asynccontextmanager

import numpy as np
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, SearchableKey, digest_of
from edgecache.protocol.label_records import record_key
from edgecache.protocol.labels import ImageLabel
from edgecache.protocol.links import label_encoder
from edgecache.simulations.checkers.consistency.fleet import Fleet

MODEL = EncoderIdentity.declared("model", "1")
DISK_BYTES = 2 << 20
DISK_IMAGES = 21
SIGHTING = ImageLabel(camera="door")
NOTICE_S = 30
FIRST_FRAME = 10**6

_FEATURES = payloads.encode(
    np.random.default_rng(0).standard_normal((1200, 64), np.float32), SearchableKey(bytes(32), MODEL)
)


def key_of(number):
    return SearchableKey(digest_of(b"%d" % number), MODEL)


def features_of(number):
    return _FEATURES.with_key(key_of(number))


def label_of(number):
    return ImageLabel(f"{number:07}.jpg")


@asynccontextmanager
async def running(size, **options):
    """Yield a fleet whose members have met."""
    options.setdefault("disk_bytes", dict.fromkeys(range(size + 1), DISK_BYTES))
    options.setdefault("memory_bytes", 400 << 10)
    fleet = Fleet(size, remembers_peers=True, **options)
    async with fleet.cluster:
        await asyncio.sleep(5)
        yield fleet


async def store(node, numbers, label=lambda number: None):
    for encoder in MODEL, label_encoder(MODEL.digest):
        await node.encoders.announce(encoder)
    for number in numbers:
        stored = await node.writes.put(features_of(number), is_fill=True)
        if label(number) is not None:
            assert await node.labels.add(stored.payload, label(number))
        await asyncio.sleep(0.05)


async def index(node, numbers):
    await store(node, numbers, label_of)


async def film(node, count):
    """Store `count` new frames with their labels, and return their numbers."""
    # Each frame takes 50 ms, so the clock gives unused numbers that do not depend on earlier tests.
    first = FIRST_FRAME + round(1000 * asyncio.get_running_loop().time())
    numbers = list(range(first, first + count))
    await store(node, numbers, lambda number: SIGHTING)
    return numbers


def count_copies(fleet, key):
    return sum(node.store.is_on_disk(key.packed) for node in fleet.running_nodes())


def select_kept(fleet, numbers, copies=1):
    """Return the images whose features and label are both on at least `copies` disks."""
    return [
        number
        for number in numbers
        if min(count_copies(fleet, key_of(number)), count_copies(fleet, record_key(key_of(number)))) >= copies
    ]


def select_gone(fleet, numbers):
    return [n for n in numbers if not any(key_of(n).packed in node.store for node in fleet.running_nodes())]


def reported(fleet):
    """Return the distinct numbers of lost files that the running nodes report."""
    return {node.status.counters()["lost_files"] for node in fleet.running_nodes()}


async def restart_all(fleet, how="shut_down"):
    devices = fleet.running_devices()
    await asyncio.gather(*map(getattr(fleet, how), devices))
    for device in devices:
        await fleet.cluster.restart(device)
