"""Measures the cost of each eviction policy, and of cachetools and theine if they are installed.

    python -m benchmarks.storage.eviction [POLICY ...]

The store holds 100,000 entries with 32-byte keys, drawn from a million keys by Zipf(0.99). After a warm-up fills it:

    hit, admit, evict  The median time per call, in the quietest 5,000 of 200,000 requests.
    sum                The sum of those three, including about 50 ns of clock overhead each.
    mean               CPU time per request over a full pass, including deferred and periodic work.
    bytes              Memory per entry according to tracemalloc, excluding the keys.

`predictive-lru-k told` is that policy as a node uses it, with hints about sizes, costs, streams and hours.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import importlib
import math
import time
import tracemalloc
from collections.abc import Iterator
from statistics import median
from typing import Any

import numpy as np
from edgecache.node.eviction.policies import POLICIES
from edgecache.node.eviction.policy import NO_HINTS, EvictionHints, EvictionPolicy
from edgecache.node.eviction.predictive_lru_k import PredictiveLRUK

ENTRIES = 100_000
KEYS = 1_000_000
WARM_UP = 400_000
REQUESTS = 200_000
WINDOW = 5_000
HINTED = "predictive-lru-k told"


def requests() -> list[bytes]:
    """Return the keys in request order."""
    rng = np.random.default_rng(1)
    weights = 1.0 / np.arange(1, KEYS + 1) ** 0.99
    numbers = rng.choice(KEYS, WARM_UP + REQUESTS, p=weights / weights.sum())
    names = rng.bytes(32 * KEYS)
    keys = {number: names[32 * number : 32 * number + 32] for number in np.unique(numbers).tolist()}
    return [keys[number] for number in numbers.tolist()]


def measure(name: str, keys: list[bytes]) -> None:
    """Print the row for one of our policies."""
    gc.collect()
    tracemalloc.start()
    before = tracemalloc.get_traced_memory()[0]
    policy = make_policy(name)
    for key in keys:
        access(policy, key)
    metadata = (tracemalloc.get_traced_memory()[0] - before) / len(policy)
    tracemalloc.stop()

    policy = warm_policy(name, keys)
    medians = {"hit": math.inf, "admit": math.inf, "evict": math.inf}
    for first in range(WARM_UP, len(keys), WINDOW):
        timings = timed(policy, keys[first : first + WINDOW])
        medians = {call: min(best, median(timings[call] or [math.inf])) for call, best in medians.items()}

    policy = warm_policy(name, keys)
    start = time.thread_time_ns()
    for key in keys[WARM_UP:]:
        access(policy, key)
    mean = (time.thread_time_ns() - start) / REQUESTS
    show(name, *medians.values(), sum(medians.values()), mean, metadata)
    if isinstance(policy, PredictiveLRUK):
        report_training(warm_policy(name, keys), keys[WARM_UP:])


def report_training(policy: EvictionPolicy[bytes], keys: list[bytes]) -> None:
    """Print how much of the mean is training and ranking, which run on the event loop."""
    timings: list[int] = []
    train = policy._train_and_rank  # type: ignore[attr-defined]

    def timed_train() -> None:
        start = time.thread_time_ns()
        train()
        timings.append(time.thread_time_ns() - start)

    policy._train_and_rank = timed_train  # type: ignore[attr-defined]
    for key in keys:
        access(policy, key)
    times = ", ".join(f"{np.percentile(timings, share) / 1e6:.2f} ms" for share in (50, 99))
    print(
        f"  learning and ranking: {len(timings)} times in {len(keys):,} requests, median and 99 % {times}; "
        f"{sum(timings) / len(keys):.0f} ns of each request's mean",
        flush=True,
    )


class HintedPolicy(PredictiveLRUK[bytes]):
    """Derives each entry's size and hints from its key."""

    HINTS = tuple(EvictionHints(cost_ms=1 + code % 50, stream=code % 8, hour=code // 11) for code in range(256))

    def admit(self, key: bytes, size: int = 1, hints: EvictionHints = NO_HINTS) -> None:
        super().admit(key, 1 + key[0] % 8, self.HINTS[key[1]])


def make_policy(name: str) -> EvictionPolicy[bytes]:
    """Return the named policy with a capacity of ENTRIES."""
    return HintedPolicy(ENTRIES) if name == HINTED else POLICIES[name](ENTRIES)


def warm_policy(name: str, keys: list[bytes]) -> EvictionPolicy[bytes]:
    """Return a policy that the warm-up requests have filled."""
    policy = make_policy(name)
    for key in keys[:WARM_UP]:
        access(policy, key)
    return policy


def timed(policy: EvictionPolicy[bytes], keys: list[bytes]) -> dict[str, list[int]]:
    """Return the duration of each call in nanoseconds."""
    timings: dict[str, list[int]] = {"hit": [], "admit": [], "evict": []}
    clock = time.perf_counter_ns
    for key in keys:
        if key in policy:
            start = clock()
            policy.hit(key)
            timings["hit"].append(clock() - start)
            continue
        if len(policy) >= ENTRIES:
            start = clock()
            policy.evict()
            timings["evict"].append(clock() - start)
        start = clock()
        policy.admit(key)
        timings["admit"].append(clock() - start)
    return timings


def access(policy: EvictionPolicy[bytes], key: bytes) -> None:
    if key in policy:
        policy.hit(key)
        return
    if len(policy) >= ENTRIES:
        policy.evict()
    policy.admit(key)


def measure_cache(name: str, cache: Any, keys: list[bytes]) -> None:
    """Print the row for a third-party cache. Only the mean is available, because its steps cannot be timed apart."""
    for key in keys[:WARM_UP]:
        if cache.get(key) is None:
            cache[key] = True
    start = time.thread_time_ns()
    for key in keys[WARM_UP:]:
        if cache.get(key) is None:
            cache[key] = True
    show(name, *4 * [None], (time.thread_time_ns() - start) / REQUESTS, None)


def third_party_caches() -> Iterator[tuple[str, Any]]:
    """Yield the third-party caches that are installed."""
    with contextlib.suppress(ImportError):
        cachetools = importlib.import_module("cachetools")
        yield "cachetools LRU", cachetools.LRUCache(ENTRIES)
        yield "cachetools LFU", cachetools.LFUCache(ENTRIES)
    with contextlib.suppress(ImportError):
        yield "theine", _Theine(importlib.import_module("theine"))


class _Theine:
    def __init__(self, theine: Any) -> None:
        self.get = (cache := theine.Cache(ENTRIES)).get
        self._cache = cache

    def __setitem__(self, key: bytes, value: bool) -> None:
        self._cache.set(key, value)


def show(name: str, *figures: float | None) -> None:
    print(
        "  ".join([f"{name:22}", *("       -" if value is None else f"{value:8.0f}" for value in figures)]), flush=True
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.storage.eviction", description=__doc__)
    parser.add_argument("policy", nargs="*", default=[*POLICIES, HINTED], metavar="POLICY", help="only these")
    options = parser.parse_args()
    keys = requests()
    print("  ".join([f"{'ns':22}", *map("{:>8}".format, ["hit", "admit", "evict", "sum", "mean", "bytes"])]))
    for name in options.policy:
        measure(name, keys)
    for name, cache in third_party_caches():
        measure_cache(name, cache, keys)


if __name__ == "__main__":
    main()
