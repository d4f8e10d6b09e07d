"""The cost of maintaining the heap of Belady's algorithm."""

from edgecache.node.eviction.published import belady
from edgecache.node.eviction.published.belady import Belady
from edgecache.node.eviction.shadow import ShadowCache

from tests.spies import isolate, watch


def test_belady_compacts_its_heap_rarely(monkeypatch):
    trace = "abcde" * 200
    heapq = isolate(monkeypatch, belady, "heapq")
    compactions, store = watch(monkeypatch, heapq, "heapify"), ShadowCache(Belady(trace), 5)
    for key in trace:
        store.access(key, 1)
    assert 0 < compactions.call_count < len(trace) / 20
