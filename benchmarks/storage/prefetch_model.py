"""Simulates a memory tier with prefetching on the edge vision workload.

After its first request, an entry is stored in a lower tier (disk, peer or cloud), from which it can be prefetched. Only
requests served from memory count as hits.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from edgecache.node.eviction.policy import EvictionHints, EvictionPolicy
from edgecache.node.lookup.prefetch.forecasts import Forecast, PrefetchPlanner
from edgecache.simulations.workloads.edge_vision import HOUR_S, HOURS_PER_DAY, CameraRequest


class PrefetchResult(NamedTuple):
    """The request, hit and prefetch counts of one run."""

    requests: int
    hits: int
    prefetch_hits: dict[Forecast, int]
    """Hits that were the first access to a prefetched entry."""
    issued: dict[Forecast, int]
    fetched_bytes: int

    @property
    def hit_ratio(self) -> float:
        """The fraction of requests served from memory."""
        return self.hits / self.requests


def run(
    requests: Iterable[CameraRequest],
    capacity_bytes: int,
    policy: EvictionPolicy[str],
    prefetcher: PrefetchPlanner[str] | None = None,
) -> PrefetchResult:
    """Replay `requests` and return the counts. Misses are admitted, and predicted keys are prefetched instantly."""
    sizes: dict[str, int] = {}  # The entries that exist in a lower tier.
    used_bytes = fetched_bytes = count = hits = 0

    def admit(key: str, camera: int, time_s: float) -> None:
        nonlocal used_bytes
        while used_bytes + sizes[key] > capacity_bytes:
            used_bytes -= sizes[policy.evict()]
        used_bytes += sizes[key]
        policy.admit(key, sizes[key], EvictionHints(stream=camera, hour=int(time_s / HOUR_S) % HOURS_PER_DAY))

    for time_s, camera, key, size in requests:
        count += 1
        hour = int(time_s / HOUR_S) % HOURS_PER_DAY
        predictions = (
            prefetcher.observe(camera, key, time_s, hour, policy.__contains__) if prefetcher is not None else []
        )
        sizes[key] = size
        if key in policy:
            hits += 1
            policy.hit(key)
        else:
            admit(key, camera, time_s)
        for predicted, forecast in predictions:
            assert prefetcher is not None
            if predicted not in policy:
                prefetcher.start_fetch(predicted, forecast)
                prefetcher.finish_fetch(predicted, sizes.get(predicted, 0), time_s)
                if predicted in sizes:
                    admit(predicted, camera, time_s)
                    fetched_bytes += sizes[predicted]
    records = prefetcher.records if prefetcher is not None else {}
    return PrefetchResult(
        count,
        hits,
        {forecast: record.used for forecast, record in records.items()},
        {forecast: record.issued for forecast, record in records.items()},
        fetched_bytes,
    )
