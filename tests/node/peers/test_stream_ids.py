"""Tests for stream IDs and how they reach the eviction policy."""

from __future__ import annotations

from typing import Any

from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.policy import NO_HINTS, EvictionHints
from edgecache.node.peers.stream_ids import STREAM_IDS_MAX, StreamIds
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.protocol.payload import Payload

from tests.cluster import HOUR
from tests.fakes import OWN, FakeTier, features_of
from tests.fixtures import Serve


class RecordingPolicy(LRU[bytes]):
    """An LRU policy that records the hints for each admitted entry."""

    def __init__(self) -> None:
        super().__init__()
        self.hints: dict[bytes, EvictionHints] = {}

    def admit(self, key: bytes, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        super().admit(key, size, hints)
        self.hints[key] = hints


def stored(image: bytes) -> Payload:
    return payloads.encode(features_of(image), FeatureKey(digest_of(image), OWN))


def url(image: bytes) -> str:
    return f"/v1/features/{digest_of(image).hex()}"


def test_stream_ids_are_stable_and_unique() -> None:
    streams = StreamIds()
    numbers = [streams.assign(f"camera {n}") for n in range(STREAM_IDS_MAX)]
    assert sorted(numbers) == list(range(STREAM_IDS_MAX))
    assert [streams.assign(f"camera {n}") for n in range(STREAM_IDS_MAX)] == numbers


def test_new_stream_reuses_least_recently_active_id() -> None:
    streams = StreamIds()
    numbers = {n: streams.assign(f"camera {n}") for n in range(STREAM_IDS_MAX)}
    streams.assign("camera 0")
    assert streams.assign("another") == numbers[1]
    assert streams.assign("camera 0") == numbers[0]


async def test_the_policy_gets_stream_and_hour_from_every_source(cluster, serve: Serve) -> None:
    policy = RecordingPolicy()
    node = await cluster.start(policy=policy, disk=FakeTier(), cloud=FakeTier())
    assert node.store.disk is not None
    assert node.store.cloud.is_configured
    entries = {image: stored(image) for image in (b"on disk", b"in the cloud", b"at a peer", b"in a batch")}
    for image, tier in (
        (b"on disk", node.store.disk),
        (b"in the cloud", node.store.cloud.lower),
        (b"in a batch", node.store.disk),
    ):
        tier.tier.put(entries[image].key.packed, entries[image].data)
    (await cluster.add_peer(node)).store.put(entries[b"at a peer"])
    client: Any = await serve(node)
    await client.post("/v1/features?stream=gate", data=b"\xff\xd8\xff encoded")
    await client.get(f"{url(b'on disk')}?stream=yard")
    await client.get(f"{url(b'in the cloud')}?stream=gate")
    await client.get(f"{url(b'at a peer')}?stream=yard")
    await client.post("/v1/features:batchGet?stream=gate", json={"digests": [digest_of(b"in a batch").hex()]})
    npy = {"Content-Type": "application/vnd.edgecache.payload"}
    await client.put(f"{url(b'uploaded')}?stream=yard", data=bytes(stored(b"uploaded").data), headers=npy)

    def recorded_hints(image: bytes) -> tuple[int | None, int | None, bool]:
        hints = policy.hints[FeatureKey(digest_of(image), OWN).packed]
        return hints.stream, hints.hour, hints.cost_ms is not None

    gate, yard = 0, 1
    assert recorded_hints(b"\xff\xd8\xff encoded") == (gate, HOUR, True)
    assert recorded_hints(b"on disk") == (yard, HOUR, True)
    assert recorded_hints(b"in the cloud") == (gate, HOUR, True)
    assert recorded_hints(b"at a peer") == (yard, HOUR, True)
    assert recorded_hints(b"in a batch") == (gate, HOUR, True)
    assert recorded_hints(b"uploaded") == (yard, HOUR, False)


async def test_the_policy_gets_only_the_hour_of_a_peers_copy(cluster) -> None:
    policy = RecordingPolicy()
    node = await cluster.start(policy=policy)
    assert node.local_writer.store_replica(stored(b"brought"), age_s=0.0)
    assert list(policy.hints.values()) == [EvictionHints(hour=HOUR)]
