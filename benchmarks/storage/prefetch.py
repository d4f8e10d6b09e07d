"""Measures eviction and prefetching on a camera workload.

    python -m benchmarks.storage.prefetch [--seeds N] [--lru-at P]

Runs the edge-vision workload (simulations/workloads/edge_vision.py) with ten seeds, at the capacity where LRU has a 70%
hit ratio. It compares each policy alone, predictive LRU-K with the node's prefetcher, and Belady, which knows the
future but does not prefetch. Results are means over the seeds with 95% confidence intervals (Student's t). Prefetch
hits follow. Only the first hit on a prefetched entry counts, because afterwards it is an ordinary entry.
"""

from __future__ import annotations

import argparse
import math
from collections.abc import Sequence
from statistics import fmean, stdev

from edgecache.node.eviction.policies import POLICIES
from edgecache.node.lookup.prefetch.forecasts import Forecast, PrefetchPlanner
from edgecache.simulations.policies import policies
from edgecache.simulations.policies.traces import Trace
from edgecache.simulations.workloads.edge_vision import CameraRequest, EdgeVision

from benchmarks.storage.prefetch_model import PrefetchResult, run

WITHOUT_PREFETCH = ("lru", "s3-fifo", "lru-2", "adaptive-lru-k", "predictive-lru-k")
WITH_PREFETCH = ("lru", "predictive-lru-k")
STUDENT_T = {2: 12.706, 3: 4.303, 4: 3.182, 5: 2.776, 6: 2.571, 7: 2.447, 8: 2.365, 9: 2.306, 10: 2.262}  # of 95 %


def trace_of(requests: Sequence[CameraRequest]) -> Trace:
    """Convert requests to a trace with numbered keys and sizes in bytes."""
    numbers: dict[str, int] = {}
    keys = [numbers.setdefault(request.key, len(numbers)) for request in requests]
    sizes = [0] * len(numbers)
    for key, request in zip(keys, requests, strict=True):
        sizes[key] = request.size
    return Trace("edge-vision", keys, sizes)


def measure(seed: int, lru_at: float) -> tuple[float, dict[str, float]]:
    """Return the capacity as a fraction of the working set, and the hit ratios by name, for one seed."""
    requests = list(EdgeVision().requests(seed))
    trace = trace_of(requests)
    capacity = policies.find_lru_size(trace, lru_at)
    if capacity is None:
        raise SystemExit(f"--lru-at {lru_at:g}: with seed {seed} LRU never has that")
    seen_mb = sum(trace.sizes) / 1e6
    print(
        f"seed {seed}: {len(requests):,} looks at {len(trace.sizes):,} things, {capacity / 1e6:.0f} of {seen_mb:.0f} MB"
    )
    ratios = {}
    for name in WITHOUT_PREFETCH:
        ratios[name] = run(requests, capacity, POLICIES[name](capacity)).hit_ratio
    for name in WITH_PREFETCH:
        result = run(requests, capacity, POLICIES[name](capacity), PrefetchPlanner(capacity))
        ratios[f"{name} + prefetch"] = result.hit_ratio
    ratios |= prefetch_breakdown(result)
    ratios["belady"] = policies.replay(trace, "belady", capacity)[0] / len(requests)
    return capacity / sum(trace.sizes), ratios


def prefetch_breakdown(outcome: PrefetchResult) -> dict[str, float]:
    """Return the prefetch hits by forecast, and the fraction of prefetched entries that were used."""
    by_forecast = {
        f"- first answers, by {forecast}": outcome.prefetch_hits[forecast] / outcome.requests for forecast in Forecast
    }
    used, issued = sum(outcome.prefetch_hits.values()), sum(outcome.issued.values())
    return by_forecast | {"- fetched and then asked for": used / max(issued, 1)}


def interval(values: Sequence[float]) -> str:
    """Format the mean and its 95% confidence interval."""
    half = STUDENT_T[len(values)] * stdev(values) / math.sqrt(len(values))
    return f"{100 * fmean(values):6.2f} % ± {100 * half:.2f}"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.storage.prefetch", description=__doc__)
    parser.add_argument("--seeds", type=int, default=10, choices=range(2, 11), help="how many (default: 10)")
    parser.add_argument("--lru-at", type=float, default=0.70, help="LRU's hit ratio (default: 0.70)")
    options = parser.parse_args()
    shares, rows = [], []
    for seed in range(options.seeds):
        share, ratios = measure(seed, options.lru_at)
        shares.append(share)
        rows.append(ratios)
    print(f"memory for {100 * fmean(shares):.1f} % of what is looked at")
    for name in rows[0]:
        print(f"{name:32} {interval([row[name] for row in rows])}")


if __name__ == "__main__":
    main()
