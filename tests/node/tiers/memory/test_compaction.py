"""A store whose small entries are scattered moves them together to make room."""

from edgecache.node.eviction.lru import LRU
from edgecache.node.tiers.memory.arena import Arena
from edgecache.node.tiers.memory.memory_store import MemoryStore

from .test_arena import MIB, payload


def test_space_between_small_entries_is_reused_for_large_ones():
    store = MemoryStore(MIB, LRU(), Arena(MIB))
    for number in range(600):
        store.put(payload(number))
    for number in range(600):
        if number % 4:
            store.remove(payload(number).key.packed)
    evicted = store.evicted["capacity"]
    for number in range(1000, 1040):
        store.put(payload(number, tokens=200))
    assert store.evicted["capacity"] - evicted < 10  # Without compaction, 33 entries are evicted.
    store.check()
