"""Capacity planning: finds the least memory, then fewest replicas, then slowest uplink that meet a latency target."""

from __future__ import annotations

import itertools
import math
from dataclasses import dataclass, replace
from typing import Any

from ...common.columns import format_columns
from ...common.escaping import escape_controls
from ..machines.links import LINKS
from ..processes import Progress, ignore_progress, scale_progress
from ..replay import load_requests
from ..scenario import Scenario, entry_bytes
from ..world import simulate
from . import comparison
from .assumptions import format_capacity
from .conclusion import explain_idle_cloud, withhold_verdict
from .measure import best_hit_rates, summarize_totals
from .report import format_duration, format_model

DEFAULT_SEEDS = 3  # Near the target, one seed may fail while the next passes.
UPLINKS = ("none", "4g", "5g", "wan")
REPLICAS = (1, 2)
_MIB = 1024**2


@dataclass(frozen=True, slots=True)
class RunResult:
    """The hit rate and latency of one simulation after warmup."""

    hit_rate: float
    p50_ms: float | None
    """None if no request was served."""
    p95_ms: float | None
    meets_target: bool


@dataclass(frozen=True, slots=True)
class Candidate:
    """A cluster configuration and its results for each seed.

    Hardware bought from a plan must meet the target on any day, so the worst seed decides. The remaining seeds are
    skipped after a failure.
    """

    memory_bytes: int
    replicas: int
    uplink: str
    runs: tuple[RunResult, ...]
    """One or more runs with consecutive seeds, starting at the scenario's seed."""

    @property
    def worst(self) -> RunResult:
        """The run with the highest p95."""
        return max(self.runs, key=lambda run: math.inf if run.p95_ms is None else run.p95_ms)

    @property
    def meets_target(self) -> bool:
        """Whether every run met the latency target."""
        return all(run.meets_target for run in self.runs)

    @property
    def cost(self) -> tuple[int, int, float]:
        """A sort key that orders configurations from cheapest to most expensive."""
        uplink_speed = 0.0 if self.uplink == "none" else LINKS[self.uplink].up_bytes_per_s
        return self.memory_bytes, self.replicas, uplink_speed


@dataclass(frozen=True, slots=True)
class Plan:
    """The recommended configuration and all evaluated candidates. `best` is None if none met the target."""

    best: Candidate | None
    candidates: list[Candidate]
    compulsory_miss_rate: float
    """The fraction of requests after warmup that are for new images, which no cache can serve."""
    requests: int
    active_devices: int
    """The number of devices that send requests. A log may have fewer devices than the cluster."""


def candidate_memory_sizes(scenario: Scenario) -> list[int]:
    """Return the memory sizes to try: powers of two from 4 MiB (and at least 8 entries) up to the device's capacity."""
    size = 4 * _MIB
    while size < 8 * entry_bytes(scenario.model):
        size *= 2
    sizes = []
    while size < _memory_bytes_max(scenario):
        sizes.append(size)
        size *= 2
    return [*sizes, _memory_bytes_max(scenario)]


def _memory_bytes_max(scenario: Scenario) -> int:
    return max(scenario.memory, scenario.profile.memory_bytes)


def _list_combinations(scenario: Scenario) -> list[tuple[int, str]]:
    """Return the replica counts and uplinks to try, cheapest first. A fleet that states either one keeps it."""
    replicas = (scenario.replicas,) if "replicas" in scenario.explicit else REPLICAS
    has_uplink = "uplink" in scenario.explicit or scenario.uplink != Scenario.uplink
    uplinks = ("none", scenario.uplink) if has_uplink else UPLINKS
    return list(itertools.product(replicas, uplinks))


def plan(
    scenario: Scenario,
    p95_ms: float,
    seeds: int = DEFAULT_SEEDS,
    progress: Progress = ignore_progress,
) -> Plan:
    """Find the cheapest configuration whose p95 latency is at most `p95_ms` for every seed.

    Latency during warmup does not count. More memory never hurts, so the minimum for each combination of replicas
    and uplink is found by bisection. A combination is dropped as soon as it needs as much memory as the best so far.
    The number of runs is not known in advance, so `progress` assumes a single bisection.
    """
    sizes = candidate_memory_sizes(scenario)
    candidates: list[Candidate] = []
    combinations = _list_combinations(scenario)
    bisection_runs = math.ceil(math.log2(len(sizes))) * seeds

    def try_candidate(memory: int, replicas: int, uplink: str) -> bool:
        done = sum(len(candidate.runs) for candidate in candidates)
        untried = len(combinations) - combinations.index((replicas, uplink)) - 1
        total = max(done, bisection_runs) + seeds + untried
        status = _describe_configuration(memory, replicas, uplink)
        step = scale_progress(progress, done, total, status, weight=seeds)
        candidates.append(_evaluate_candidate(scenario, memory, replicas, uplink, p95_ms, seeds, step))
        return candidates[-1].meets_target

    best_index = len(sizes)  # Only smaller indices can beat the best so far.
    for replicas, uplink in combinations:
        if best_index == 0 or not try_candidate(sizes[best_index - 1], replicas, uplink):
            continue
        low, high = 0, best_index - 1  # Invariant: sizes[high] meets the target.
        while low < high:
            middle = (low + high) // 2
            if try_candidate(sizes[middle], replicas, uplink):
                high = middle
            else:
                low = middle + 1
        best_index = high
    best = min((run for run in candidates if run.meets_target), key=lambda run: run.cost, default=None)
    requests = load_requests(scenario)
    miss_rate = 1 - (best_hit_rates(requests)["best_hit_rate_warm"] or 0.0)
    return Plan(best, candidates, miss_rate, len(requests), requests.active_devices)


def compare_setups(result: Plan, scenario: Scenario, p95_ms: float, progress: Progress) -> dict[str, Any]:
    """Compare all setups with the recommended configuration, or with the largest memory if there is none."""
    chosen = result.best or result.candidates[0]
    variant = _configure(scenario, chosen.memory_bytes, chosen.replicas, chosen.uplink)
    summary = comparison.summarize(variant, comparison.run_setups(variant, progress, jobs=None))
    if withhold_verdict(scenario.workload, result.requests, result.active_devices):
        return summary  # Its conclusion says so.
    if result.best is not None:
        local = comparison.with_local_caches(variant)
        # Hold local caches to the same standard as the cluster: every seed must meet the target.
        others = (_run(replace(local, seed=local.seed + n), p95_ms, progress) for n in range(1, len(chosen.runs)))
        if _judge(summary["comparison"]["local"], p95_ms).meets_target and all(run.meets_target for run in others):
            verdict = "is not worth it for this target: a local cache of the same size on each device also meets it"
        else:
            verdict = "is worth it for this target: a local cache of the same size on each device misses it"
        summary["conclusion"] = explain_idle_cloud(f"A cluster {verdict}.", scenario.model, summary["faster_model_ms"])
    else:
        summary["conclusion"] = f"No cluster meets the target; judged by the mean, a{summary['conclusion'][1:]}"
    return summary


def _configure(scenario: Scenario, memory: int, replicas: int, uplink: str) -> Scenario:
    variant = replace(scenario, memory_bytes=memory, replicas=replicas, cloud=uplink != "none")
    return replace(variant, uplink=uplink) if variant.cloud else variant


def _describe_configuration(memory: int, replicas: int, uplink: str) -> str:
    return f"{memory / _MIB:g} MiB, --replicas {replicas}, uplink {uplink}"


def _evaluate_candidate(
    scenario: Scenario, memory: int, replicas: int, uplink: str, p95_ms: float, seeds: int, progress: Progress
) -> Candidate:
    """Simulate one configuration with up to `seeds` seeds, stopping at the first that misses the target."""
    variant = _configure(scenario, memory, replicas, uplink)
    runs: list[RunResult] = []
    while len(runs) < seeds and all(run.meets_target for run in runs):
        step = scale_progress(progress, len(runs), seeds, "")
        runs.append(_run(replace(variant, seed=scenario.seed + len(runs)), p95_ms, step))
    return Candidate(memory, replicas, uplink, tuple(runs))


def _run(scenario: Scenario, p95_ms: float, progress: Progress) -> RunResult:
    return _judge(summarize_totals(simulate(scenario, progress)), p95_ms)


def _judge(result: dict[str, Any], p95_ms: float) -> RunResult:
    """Check that no request of a run failed, and that its p95 after warmup is at most `p95_ms`."""
    warm = result["latency_ms"]["warm"]
    meets_target = not result["failed"] and warm["p95"] <= p95_ms  # p95 is None if every request failed.
    return RunResult(result["hit_rate_warm"], warm["p50"], warm["p95"], meets_target)


def format_report(result: Plan, scenario: Scenario, p95_ms: float, seeds: int = DEFAULT_SEEDS) -> str:
    """Format the recommendation, followed by a table of the evaluated candidates."""
    lines = []
    if result.best is None:
        lines.append(f"nothing up to {_memory_bytes_max(scenario) / _MIB:g} MiB each keeps p95 below {p95_ms:g} ms")
        encoding = range(scenario.devices if scenario.no_encoder else 0, scenario.nodes)
        encode_ms = 1000 * min(scenario.profile_of(index).encode_s[scenario.timed_model] for index in encoding)
        if result.compulsory_miss_rate > 0.05 and encode_ms > p95_ms:
            lines.append(
                f"{result.compulsory_miss_rate:.1%} of the requests are for images never seen before, and encoding one "
                f"takes {encode_ms:g} ms: more memory will not help; use a faster device or model, or "
                + ("a faster --helper" if scenario.helper else "add --helper jetson-orin-nano")
            )
    else:
        best = result.best
        uplink = "no cloud tier" if best.uplink == "none" else f"a cloud tier over {best.uplink}"
        lines.append(
            f"{best.memory_bytes / _MIB:g} MiB for features on each of {scenario.devices} × {scenario.device}, "
            f"--replicas {best.replicas}, {uplink}: p95 {_format_p95_range(best)} ms, "
            f"hit rate {best.worst.hit_rate:.1%} "
            "after warmup"
        )
        if scenario.disk_bytes:
            lines.append(f"This assumes {format_capacity(scenario.disk_bytes)} of disk each; without, pass --disk 0.")
    lines += [
        "",
        f"{result.requests:,} requests from {result.active_devices} devices, "
        f"{format_duration(scenario.hours)} of {escape_controls(scenario.workload)}, "
        f"{format_model(scenario.model)} in {scenario.profile.encode_s[scenario.timed_model] * 1000:g} ms, "
        f"{scenario.link}, "
        f"{_format_seeds(scenario.seed, seeds)}; the first quarter is warmup",
    ]
    rows = [["MiB each", "replicas", "uplink", "hit rate", "p50 ms", "p95 ms", "seeds", f"p95 ≤ {p95_ms:g} ms"]]
    for run in sorted(result.candidates, key=lambda run: (run.cost[1:], run.memory_bytes)):
        rows.append(
            [
                f"{run.memory_bytes / _MIB:g}",
                str(run.replicas),
                run.uplink,
                f"{run.worst.hit_rate:.1%}",
                _format_ms(run.worst.p50_ms),
                _format_p95_range(run),
                str(len(run.runs)),
                "yes" if run.meets_target else "no",
            ]
        )
    return "\n".join([*lines, *format_columns(rows, numeric=True)])


def _format_seeds(first: int, count: int) -> str:
    if count == 1:
        return f"seed {first}"
    return f"seeds {first} to {first + count - 1}, the worst decides"


def _format_p95_range(candidate: Candidate) -> str:
    """Format the range of p95 latencies across seeds. Return "" if a run served no requests."""
    if candidate.worst.p95_ms is None:
        return ""
    lowest = min(run.p95_ms for run in candidate.runs if run.p95_ms is not None)
    return f"{lowest:.1f}-{candidate.worst.p95_ms:.1f}" if len(candidate.runs) > 1 else f"{lowest:.1f}"


def _format_ms(value: float | None) -> str:
    return "" if value is None else f"{value:.1f}"


def as_json(result: Plan) -> dict[str, Any]:
    """Return the plan as a JSON-serializable dict."""

    def row(run: Candidate) -> dict[str, Any]:
        return {
            "memory_bytes": run.memory_bytes,
            "replicas": run.replicas,
            "uplink": run.uplink,
            "hit_rate": run.worst.hit_rate,
            "p50_ms": run.worst.p50_ms,
            "p95_ms": run.worst.p95_ms,
            "p95_ms_by_seed": [each.p95_ms for each in run.runs],
            "is_enough": run.meets_target,
        }

    best = row(result.best) if result.best is not None else None
    return {
        "best": best,
        "never_seen": round(result.compulsory_miss_rate, 6),
        "requests": result.requests,
        "asking": result.active_devices,
        "tried": [row(run) for run in result.candidates],
    }
