"""What the jobs count, and when a difference is worse than noise."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass

Counts = Mapping[str, float]
"""The result of one job. A name is a key of `RULES`, which may be followed by a colon and a detail such as a device."""

TIERS = "memory", "disk", "peer", "cloud"  # The nearest is first.
WRONG = "wrong results"
FAILED = "failed results"
UNFINISHED = "unfinished job"
MEMORY = "peak MB of memory"
SLOW = "reads over 3 s"
SLOWEST = "slowest read in seconds"
BATCHES = "seconds of batches"
SYNCS = "syncs"
VISIBLE_CHANGE = 0.25  # A job must be large enough to show such a change in its main counts.


@dataclass(frozen=True, slots=True)
class Noise:
    """How far two runs of the same code may differ: by an `amount`, plus a `share` of the base's count."""

    amount: float = 0.0
    share: float = 0.0

    def allowance_for(self, count: float) -> float:
        return self.amount + self.share * abs(count)


@dataclass(frozen=True, slots=True)
class Accepted:
    """A difference that is the price of something better."""

    ceiling: float
    """How much worse than the base's the count may be, in its own unit and including the noise."""
    reason: str


RULES: dict[str, Noise | None] = {
    UNFINISHED: Noise(),
    WRONG: Noise(),
    FAILED: Noise(),
    "encodes": Noise(1, 0.02),
    "misses": Noise(10, 0.1),
    "hits": Noise(10, 0.05),
    "MB sent": Noise(3, 0.1),  # `retraining` sent 25.8 and 27.8 MB in two runs of 0.9.0.
    "MB written": Noise(2, 0.1),
    SYNCS: Noise(5, 0.1),
    "bucket requests": Noise(10, 0.1),
    "missing replicas": Noise(2),
    "missing in the bucket": Noise(),
    "health issues": Noise(),
    MEMORY: Noise(5, 0.1),
    SLOW: Noise(4, 0.18),  # `weak-link` had 90 and 107 in two runs of 0.9.0.
    SLOWEST: None,
    BATCHES: Noise(0, 0.12),  # The links set this time. Requesting a batch in pieces may add this share.
    "CPU seconds": None,  # It depends on what else the machine is doing.
}


def kind_of(name: str) -> str:
    return name.partition(":")[0]


def list_names(base: Counts, new: Counts) -> list[str]:
    """Return the counts of either side, in the order of `RULES`."""
    return sorted({**base, **new}, key=lambda name: list(RULES).index(kind_of(name)))


def find_worse(base: Counts, new: Counts) -> set[str]:
    """Return the counts that are worse in `new`, which include any wrong result, even if the base has it too.

    A job that either side could not finish has shown nothing else.
    """
    worse = {WRONG} if new.get(WRONG) else set()
    if UNFINISHED in base or UNFINISHED in new:
        return worse | {UNFINISHED}
    for name in list_names(base, new):
        noise = RULES[kind_of(name)]
        before = _cost(base, name)
        if noise is not None and _cost(new, name) > before + noise.allowance_for(before):
            worse.add(name)
    return worse


def find_unaccepted(base: Counts, new: Counts, reasons: Mapping[str, Accepted]) -> set[str]:
    """Return the worse counts that have no reason or exceed its ceiling."""
    worse = find_worse(base, new)
    for name in reasons.keys() - {WRONG, UNFINISHED}:
        if _cost(new, name) - _cost(base, name) <= reasons[name].ceiling:
            worse.discard(name)
    return worse


def find_too_small(base: Counts, new: Counts, main_counts: Iterable[str]) -> set[str]:
    """Return those of a job's main counts in which noise would hide a `VISIBLE_CHANGE`. A kind covers its details."""
    if UNFINISHED in base or UNFINISHED in new:
        return set()
    too_small = set()
    for main in main_counts:
        names = [name for name in list_names(base, new) if kind_of(name) == main]
        for name in names or [main]:
            size = max(abs(_cost(base, name)), abs(_cost(new, name)))
            if VISIBLE_CHANGE * size <= RULES[kind_of(name)].allowance_for(size):
                too_small.add(name)
    return too_small


def confirm(first: set[str], second: set[str]) -> set[str]:
    """Return which of the worse counts of two comparisons are no accident. Load never excuses a wrong result."""
    if UNFINISHED in first or UNFINISHED in second:  # The other comparison then decides alone.
        confirmed = (first ^ second) - {UNFINISHED} or second
    else:
        confirmed = first & second
    return confirmed | ((first | second) & {WRONG})


def _cost(counts: Counts, name: str) -> float:
    """Return a figure of which less is better. A tier's hits include nearer ones, so moving a hit closer is no loss."""
    kind, _, tier = name.partition(": ")
    if kind != "hits":
        return counts.get(name, 0)
    return -sum(counts.get(f"hits: {nearer}", 0) for nearer in TIERS[: TIERS.index(tier) + 1])
