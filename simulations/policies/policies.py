"""Measures the hit ratios of the node's eviction policies on traces, with Belady's algorithm as a reference."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

from ...node.eviction.policies import POLICIES
from ...node.eviction.policy import EvictionPolicy
from ...node.eviction.published.belady import Belady
from .traces import Trace

# Each factory takes the capacity and the sequence of future accesses, which only Belady's algorithm uses.
POLICY_FACTORIES: Mapping[str, Callable[[int, Sequence[int]], EvictionPolicy[int]]] = MappingProxyType(
    {name: (lambda capacity, uses, make=make: make(capacity)) for name, make in POLICIES.items()}
    | {"belady": lambda capacity, uses: Belady(uses)}
)


@dataclass(frozen=True)
class Result:
    """The result of one experiment. `size` is the cache capacity, in the same unit as the trace's entry sizes."""

    trace: str
    policy: str
    size_fraction: float
    size: int
    requests: int
    unique: int
    hit_ratio: float
    ns_per_request: float


@dataclass(frozen=True)
class Experiment:
    """A combination of trace, eviction policy and cache size to evaluate."""

    trace: Trace
    policy: str
    size_fraction: float
    size: int

    def run(self) -> Result:
        """Replay the trace and return the hit ratio and the CPU time per request."""
        hits, seconds = replay(self.trace, self.policy, self.size)
        return Result(
            trace=self.trace.name,
            policy=self.policy,
            size_fraction=self.size_fraction,
            size=self.size,
            requests=len(self.trace.keys),
            unique=len(self.trace.sizes),
            hit_ratio=hits / len(self.trace.keys),
            ns_per_request=seconds * 1e9 / len(self.trace.keys),
        )


def experiments_at_fractions(
    traces: Iterable[Trace], policies: Sequence[str], size_fractions: Sequence[float]
) -> list[Experiment]:
    """Return an experiment for each trace, policy and cache size. Sizes are fractions of the trace's footprint."""
    return [
        Experiment(trace, policy, fraction, max(1, round(fraction * sum(trace.sizes))))
        for trace in traces
        for fraction in size_fractions
        for policy in policies
    ]


def experiments_at_sizes(
    traces: Sequence[Trace], policies: Sequence[str], lru_sizes: Sequence[int | None]
) -> list[Experiment]:
    """Return an experiment for each trace and policy at the trace's size in `lru_sizes`, skipping sizes of None."""
    return [
        Experiment(trace, policy, size / sum(trace.sizes), size)
        for trace, size in zip(traces, lru_sizes, strict=True)
        if size is not None
        for policy in policies
    ]


def find_lru_size(trace: Trace, hit_ratio: float) -> int | None:
    """Return the smallest cache size, to within 0.1%, at which LRU reaches `hit_ratio`, or None if it never does."""
    needed = hit_ratio * len(trace.keys)
    low, high = 0, sum(trace.sizes)
    if len(trace.keys) - len(trace.sizes) < needed:
        return None
    while high - low > max(1, low // 1000):
        middle = (low + high) // 2
        if replay(trace, "lru", middle)[0] < needed:
            low = middle
        else:
            high = middle
    return high


def replay(trace: Trace, policy: str, capacity: int) -> tuple[int, float]:
    """Replay `trace` against a cache of `capacity` and return the number of hits and the CPU seconds used.

    Every miss is admitted unless the entry is larger than the whole cache.
    """
    sizes = trace.sizes
    keys = trace.keys if max(sizes) <= capacity else [key for key in trace.keys if sizes[key] <= capacity]
    eviction = POLICY_FACTORIES[policy](capacity, keys)
    hit, admit, evict = eviction.hit, eviction.admit, eviction.evict
    is_cached = bytearray(len(sizes))
    free = capacity
    hits = 0
    start = time.thread_time()
    for key in keys:
        if is_cached[key]:
            hits += 1
            hit(key)
            continue
        size = sizes[key]
        while free < size:
            victim = evict()
            is_cached[victim] = 0
            free += sizes[victim]
        admit(key, size)
        is_cached[key] = 1
        free -= size
    return hits, time.thread_time() - start
