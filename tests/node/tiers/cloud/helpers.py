"""Cloud tiers on test buckets, and entries to upload to them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import numpy as np
from edgecache.common.network.circuit_breaker import BreakerState
from edgecache.common.objectstore import names
from edgecache.common.objectstore.pack import PackWriter
from edgecache.node.tiers.cloud.backlog import WaitingFill
from edgecache.node.tiers.cloud.cloud_tier import CloudTier
from edgecache.node.tiers.cloud.object_backend import ObjectBackend
from edgecache.node.tiers.cloud.queue import PUTS_BYTES_MAX, WriteQueue
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.payload import Payload

from tests.common.objectstore.faulty import FaultyObjects

ENCODER = EncoderIdentity("edgecache/tiny", "1", digest_of(b"weights"))
DECLARED = EncoderIdentity.declared("mine", "1")


def versions(count):
    return [EncoderIdentity.declared("function", str(version)) for version in range(count)]


def object_of(entry: Payload) -> str:
    return names.feature_name(entry.key.packed)


async def store(objects, *entries):
    for entry in entries:
        await objects.put(object_of(entry), entry.data)


# -- packs ------------------------------------------------------------------------------------------------------


async def packed(objects: FaultyObjects, *entries: Payload) -> str:
    writer = PackWriter(entries[0].key.encoder.digest)
    for entry in entries:
        writer.add(entry.key.digest, entry.data)
    digest, data = writer.finish()
    await objects.put(name := names.pack_name(writer.encoder, digest), data)
    return name


def now():
    return asyncio.get_running_loop().time()


def listen(tier):
    tier.writer.written_listeners.append(lambda write: written.append((write.kind, write.name)))
    return (written := [])


def payload(image: int, encoder: EncoderIdentity = ENCODER, seed: int = 0, dim: int = 64) -> Payload:
    array = np.random.default_rng([image, seed]).standard_normal((1, dim))
    return payloads.encode(array, FeatureKey(digest_of(b"image %d" % image), encoder))


async def until_uploads_pause(tier: CloudTier) -> None:
    for image in range(1000, 1003):
        assert not await tier.upload_fill(payload(image))
    assert tier.upload_link.breaker.state is BreakerState.OPEN


async def start_trial(tier, objects):
    """Open the circuit breaker, and wait until it admits one request."""
    objects.is_out = True
    await until_uploads_pause(tier)
    objects.is_out = False
    await asyncio.sleep(tier.upload_link.breaker.deadline() - now() + 0.001)


def with_backend(backend):
    return CloudTier(backend, now=asyncio.get_running_loop().time, rng=random.Random(0), queue=WriteQueue())


def fill(number):
    return WaitingFill(number.to_bytes(64, "big"), number, number % 2 == 0)


def put(tier: CloudTier, *entries: Payload) -> None:
    for entry in entries:
        tier.put(entry.key.packed, entry.data)


@asynccontextmanager
async def cloud(
    queue_bytes: int = PUTS_BYTES_MAX, objects=None, **options
) -> AsyncIterator[tuple[CloudTier, FaultyObjects]]:
    objects = objects or FaultyObjects()
    now = asyncio.get_running_loop().time
    backend = ObjectBackend(objects, now, **options)
    tier = CloudTier(backend, now=now, rng=random.Random(1), queue=WriteQueue(queue_bytes), packs=backend.packs)
    try:
        yield tier, objects
    finally:
        await tier.close()


def drain(backlog):
    numbers = []
    while (taken := backlog.take_oldest()) is not None:
        backlog.finish(taken)
        numbers.append(taken.stamp)
    return numbers
