"""The eviction policy receives each entry's miss cost: the time that it took to obtain."""

from __future__ import annotations

import pytest
from edgecache.node.eviction.lru import LRU
from edgecache.node.eviction.policy import NO_HINTS, EvictionHints
from edgecache.node.store.memory.memory_store import MemoryStore
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.modeled import DeviceEncoder, FeatureModel
from edgecache.simulations.machines.virtual_time import in_virtual_time

MINE = EncoderIdentity.declared("mine", "1")


class Heard(LRU[bytes]):
    """LRU that remembers its calls."""

    def __init__(self) -> None:
        super().__init__()
        self.facts: dict[bytes, EvictionHints] = {}

    def admit(self, key: bytes, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        self.facts[key] = hints
        super().admit(key, size, hints)


@in_virtual_time
async def test_miss_cost_is_encode_or_transfer_time() -> None:
    heard = [Heard(), Heard(), Heard()]
    model = FeatureModel(4, 16)
    async with Cluster(
        3,
        copies=1,
        encoder=lambda index: DeviceEncoder(model, 0.06),
        memory=lambda index: MemoryStore(1 << 20, heard[index]),
    ) as cluster:
        image = next(
            image
            for image in (b"%d" % number for number in range(100))
            if cluster.nodes[0].id in cluster.nodes[0].ring().holders(cluster.key(image).packed)
        )
        key = cluster.key(image)
        await cluster.nodes[0].lookup.get(key, image)
        assert heard[0].facts[key.packed].cost_ms == pytest.approx(60, abs=1)
        await cluster.nodes[1].lookup.get(key)
        cost_ms = heard[1].facts[key.packed].cost_ms
        assert cost_ms is not None
        assert 0 < cost_ms < 10

        # The node cannot know what a user's own features have cost.
        given = FeatureKey(key.digest, MINE)
        await cluster.nodes[0].writes.put(payloads.encode(model.array(key.digest), given))
        costs = [policy.facts[given.packed].cost_ms for policy in heard if given.packed in policy.facts]
        assert costs
        assert set(costs) == {None}
