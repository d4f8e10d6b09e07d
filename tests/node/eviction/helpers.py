"""Fills eviction policies, and provides a reference implementation of LRU-K."""

from __future__ import annotations

from edgecache.node.eviction.lru_k import SCAN_INTERVAL_MIN


def fill(policy, count):
    for key in range(count):
        policy.admit(key)
    return policy


def reference_lru_k(k: int, share: float, accesses: list[int], capacity: int) -> list[int]:
    """Return the victims of figure 2.1 in O'Neil's paper, implemented with dictionaries and an unbounded history.

    It scans for expired correlated periods as often as `LRUK` does.
    """
    history: dict[int, list[int]] = {}
    last: dict[int, int] = {}
    resident: dict[int, None] = {}
    evicted: list[int] = []
    cutoff = next_scan = 0
    for now, key in enumerate(accesses, 1):
        if key in resident:
            if now - last[key] > int(share * len(resident)):
                burst = last[key] - history[key][0]
                history[key] = [now, *(access + burst if access else 0 for access in history[key][: k - 1])]
            last[key] = now
            continue
        if len(resident) == capacity:
            if now - 1 >= next_scan:
                cutoff = now - 1 - int(share * len(resident))
                next_scan = now - 1 + SCAN_INTERVAL_MIN
            eligible = [other for other in resident if last[other] <= cutoff]
            victim = min(eligible, key=lambda other: (history[other][k - 1], last[other]), default=None)
            if victim is None:
                victim = min(resident, key=lambda other: last[other])
            del resident[victim]
            evicted.append(victim)
        history[key] = [now, *history.get(key, [0] * k)[: k - 1]]
        last[key] = now
        resident[key] = None
    return evicted
