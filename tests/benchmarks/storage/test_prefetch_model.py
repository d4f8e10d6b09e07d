"""Prefetching on the edge vision workload."""

from __future__ import annotations

from edgecache.node.eviction.lru import LRU
from edgecache.node.lookup.prefetch.forecasts import Forecast, PrefetchPlanner
from edgecache.simulations.workloads.edge_vision import EdgeVision

from benchmarks.storage.prefetch_model import run


def test_prefetching_adds_hits_on_the_edge_vision_workload() -> None:
    requests = list(EdgeVision(days=1, cameras=2).requests(7))
    capacity = sum({request.key: request.size for request in requests}.values()) // 5
    baseline = run(requests, capacity, LRU())
    prefetched = run(requests, capacity, LRU(), PrefetchPlanner(capacity))
    assert prefetched.hit_ratio > baseline.hit_ratio + 0.02
    for forecast in Forecast:
        assert 0 < prefetched.prefetch_hits[forecast] <= prefetched.issued[forecast]
