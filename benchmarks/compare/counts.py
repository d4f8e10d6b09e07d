"""What the jobs count, and when a difference is worse than noise."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

Counts = Mapping[str, float]
"""The result of one job. A name is a key of `RULES`, which may be followed by a colon and a detail such as a device."""

TIERS = "memory", "disk", "peer", "cloud"  # The nearest is first.
WRONG = "wrong results"
FAILED = "failed results"
UNFINISHED = "unfinished job"


@dataclass(frozen=True, slots=True)
class Noise:
    """How far two runs of the same code may differ: by an `amount`, plus a `share` of the base's count."""

    amount: float = 0.0
    share: float = 0.0


RULES: dict[str, Noise | None] = {
    UNFINISHED: Noise(),
    WRONG: Noise(),
    FAILED: Noise(),
    "encodes": Noise(1, 0.02),
    "hits": Noise(10, 0.05),  # `function` had 31 to 43 hits in memory on 0.8.0.
    "MB sent": Noise(3, 0.1),  # `restart` sent 5.0 to 7.8 MB on 0.8.0.
    "MB written": Noise(2, 0.1),
    "bucket requests": Noise(10, 0.1),
    "missing replicas": Noise(2),
    "missing in the bucket": Noise(),
    "health issues": Noise(),
    "CPU seconds": None,  # It depends on what else the machine is doing.
}


def kind_of(name: str) -> str:
    return name.partition(":")[0]


def list_names(base: Counts, new: Counts) -> list[str]:
    """Return the counts of either side, in the order of `RULES`."""
    return sorted({**base, **new}, key=lambda name: list(RULES).index(kind_of(name)))


def find_worse(base: Counts, new: Counts) -> set[str]:
    """Return the counts that are worse in `new`. A job that either side could not finish has shown nothing."""
    if UNFINISHED in base or UNFINISHED in new:
        return {UNFINISHED}
    worse = set()
    for name in list_names(base, new):
        noise = RULES[kind_of(name)]
        if noise is None:
            continue
        before = _cost(base, name)
        if _cost(new, name) > before + noise.amount + noise.share * abs(before):
            worse.add(name)
    return worse


def confirm(first: set[str], second: set[str]) -> set[str]:
    """Return which of the worse counts of two comparisons are no accident. Load never excuses a wrong result."""
    if UNFINISHED in first or UNFINISHED in second:  # The other comparison then decides alone.
        return (first ^ second) - {UNFINISHED} or second
    return (first & second) | ((first | second) & {WRONG})


def _cost(counts: Counts, name: str) -> float:
    """Return a figure of which less is better. A tier's hits include nearer ones, so moving a hit closer is no loss."""
    kind, _, tier = name.partition(": ")
    if kind != "hits":
        return counts.get(name, 0)
    return -sum(counts.get(f"hits: {nearer}", 0) for nearer in TIERS[: TIERS.index(tier) + 1])
