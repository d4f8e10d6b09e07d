"""The eviction policy receives each entry's miss cost: the time that it took to obtain."""

from __future__ import annotations

import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.policy import NO_HINTS, EvictionHints
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.modeled import DeviceEncoder, FeatureModel
from edgecache.simulations.machines.virtual_time import in_virtual_time

ENCODER = EncoderIdentity.declared("mine", "1")


class RecordingPolicy(LRU[bytes]):
    """An LRU policy that records the hints of each admitted key."""

    def __init__(self) -> None:
        super().__init__()
        self.hints: dict[bytes, EvictionHints] = {}

    def admit(self, key: bytes, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        self.hints[key] = hints
        super().admit(key, size, hints)


@in_virtual_time
async def test_miss_cost_is_encode_or_transfer_time() -> None:
    policies = [RecordingPolicy(), RecordingPolicy(), RecordingPolicy()]
    model = FeatureModel(4, 16)
    async with Cluster(
        3,
        copies=1,
        encoder=lambda index: DeviceEncoder(model, 0.06),
        memory=lambda index: MemoryStore(1 << 20, policies[index]),
    ) as cluster:
        image = next(
            image
            for image in (b"%d" % number for number in range(100))
            if cluster.nodes[0].id in cluster.nodes[0].ring().replicas_of(cluster.key(image).packed)
        )
        key = cluster.key(image)
        await cluster.nodes[0].lookup.find_and_count(key, image)
        assert policies[0].hints[key.packed].cost_ms == pytest.approx(60, abs=1)
        await cluster.nodes[1].lookup.find_and_count(key)
        cost_ms = policies[1].hints[key.packed].cost_ms
        assert cost_ms is not None
        assert 0 < cost_ms < 10

        # The node cannot know what a user's own features have cost.
        user_key = FeatureKey(key.digest, ENCODER)
        await cluster.nodes[0].writes.put(payloads.encode(model.array(key.digest), user_key))
        costs = [policy.hints[user_key.packed].cost_ms for policy in policies if user_key.packed in policy.hints]
        assert costs
        assert set(costs) == {None}
