"""Compares the answer to "Is it too small?" with the truth, which the simulator knows for each request."""

import asyncio
import random

import pytest
from edgecache.node.eviction.policies import DEFAULT_POLICY, POLICIES
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.protocol.features import Source
from edgecache.protocol.keys import FeatureKey, digest_of
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.modeled import ModeledEncoder
from edgecache.simulations.machines.virtual_time import in_virtual_time
from edgecache.simulations.presence import PresenceTracker
from edgecache.simulations.record import Presence

TOKENS, DIM = 256, 64
SMALL_BYTES = 128 << 10


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in (1, 2))])
@pytest.mark.parametrize("has_room", [False, True], ids=["too small", "enough"])
@pytest.mark.parametrize("has_server", [False, True], ids=["equal", "server"])
@pytest.mark.parametrize("devices", [1, 3, 8, pytest.param(24, marks=pytest.mark.soak)])
@in_virtual_time
async def test_verdict_and_evicted_share_are_true(devices, has_server, has_room, seed):
    images = max(80, 20 * devices)
    ample_bytes = 2 * images * TOKENS * DIM
    sizes = [ample_bytes if has_room and not has_server else SMALL_BYTES] * devices
    if has_server:
        sizes.append(ample_bytes if has_room else (devices + 2) * SMALL_BYTES)
    cluster = Cluster(
        len(sizes),
        seed=seed,
        is_monitored=True,
        is_secured=True,
        encoder=lambda index: ModeledEncoder(0.02 if index == devices else 0.1, TOKENS, DIM),
        memory=lambda index: MemoryStore(sizes[index], POLICIES[DEFAULT_POLICY](sizes[index])),
    )
    tracker, rng, causes = PresenceTracker(cluster), random.Random(seed), []
    async with cluster:
        await asyncio.sleep(5)
        for number in rng.sample(2 * list(range(images)), 2 * images):
            node, image = rng.choice(cluster.nodes[:devices]), b"%d" % number
            key = FeatureKey(digest_of(image), node.versions.registry.own)
            presence = tracker.start_request(key.packed)
            found = await node.lookup.find_and_count(key, image)
            tracker.finish_request(key.packed, is_served=True)
            if presence is not Presence.AT_SITE or found.source is Source.ENCODER:
                causes.append(presence)
        await node.status.activities()
        verdict = node.room.judge()
    share = causes.count(Presence.EVICTED) / len(causes)
    assert verdict.is_too_small == (share >= 0.1) == (not has_room)
    assert verdict.evicted / verdict.misses == pytest.approx(share, abs=0.1)
    if has_server:
        helped = sum(each.status.activity().report.gains.encodes_by_others for each in cluster.nodes)
        assert helped == pytest.approx(cluster.nodes[-1].stats.encodes, rel=0.1)
    if has_server and not has_room:
        assert [need.id for need in verdict.needs] == [cluster.nodes[-1].id]
