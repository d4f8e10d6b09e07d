"""The last hour of a node's traffic. Periods are counted back from the present, so clocks need not agree.

Each lookup of a batch has an equal share of the batch's latency. Single memory hits on the binary protocol and reads
from shared memory are not timed, so each point of the history says how many lookups were `timed`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import pairwise, zip_longest
from operator import sub

from ...protocol.monitoring import HISTORY_POINTS, OUTCOMES, Series, Traffic

FINE_STEP_S, COARSE_STEP_S = 5, 60
SNAPSHOTS_MAX = HISTORY_POINTS * COARSE_STEP_S // FINE_STEP_S
_ZEROS = [0] * len(OUTCOMES)
NO_TRAFFIC = Traffic(_ZEROS, _ZEROS, _ZEROS)


class RecentTraffic:
    """Keeps a snapshot of the cumulative counters from the start of each `FINE_STEP_S`."""

    def __init__(self, now: float) -> None:
        self._snapshots = deque([NO_TRAFFIC], SNAPSHOTS_MAX)  # Newest first.
        self._taken_at = now

    def advance(self, now: float, total: Traffic) -> None:
        steps = int((now - self._taken_at) // FINE_STEP_S)
        self._taken_at += steps * FINE_STEP_S
        self._snapshots.extendleft([total] * min(steps, SNAPSHOTS_MAX))

    def series(self, total: Traffic, step_s: int) -> Series:
        """Return the traffic in each recent period of `step_s`. The first period is still in progress."""
        stride, snapshots = step_s // FINE_STEP_S, list(self._snapshots)
        starts = [snapshots[at : at + stride][-1] for at in range(0, len(snapshots), stride)[:HISTORY_POINTS]]
        return [None if end == start else _subtract(end, start) for end, start in pairwise([total, *starts])]


def _subtract(end: Traffic, start: Traffic) -> Traffic:
    return Traffic(
        # A miss becomes an encode when that ends, which may be in the next period. Peers reject a negative count.
        [max(0, count) for count in map(sub, end.lookups, start.lookups)],
        list(map(sub, end.timed, start.timed)),
        list(map(sub, end.latency_us, start.latency_us)),
    )


def add_traffic(parts: Iterable[Traffic | None]) -> Traffic:
    """Return the sum of several nodes' traffic."""
    rows = [(part.lookups, part.timed, part.latency_us) for part in (NO_TRAFFIC, *parts) if part is not None]
    return Traffic(*([sum(counts) for counts in zip(*field, strict=True)] for field in zip(*rows, strict=True)))


def add_series(series: Iterable[Series]) -> list[Traffic]:
    """Return the sum of several nodes' series, which is as long as the longest."""
    return list(map(add_traffic, zip_longest(*series)))
