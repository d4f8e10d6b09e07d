"""A node uses the components injected into it."""

from __future__ import annotations

from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers.memory.memory_store import MemoryStore
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.virtual_time import in_virtual_time


@in_virtual_time
async def test_a_node_uses_the_given_memory_store_even_if_it_is_empty() -> None:
    memory = MemoryStore(1 << 20, LRU())
    async with Cluster(1, memory=lambda index: memory) as cluster:
        assert cluster.nodes[0].store.memory is memory
