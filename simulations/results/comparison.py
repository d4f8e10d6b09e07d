"""Replays one workload with no cache, a local cache per device, a cluster, and a cluster with a cloud tier."""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from .. import processes
from ..machines.lanes import replay_encodes
from ..machines.modeled import WAITING_IMAGES_MAX, sample_encode_times
from ..record import Meter, Outcome, RunRecord
from ..replay import load_requests
from ..scenario import Scenario
from ..workloads.requests import HOUR_S, Requests
from ..world import estimate_cpu_s, simulate
from . import measure
from .conclusion import SETUPS, Score, conclude, explain_idle_cloud, withhold_verdict
from .misses import count_misses

SERIAL_CPU_S_MAX = 6.0  # Shorter runs do not repay the startup of worker processes.
PARALLEL_NODES_MAX = 300  # A run of this size takes about 1 GiB, so larger ones take turns.
CLUSTER_RUNS = 2.4  # The cost of all setups, in runs of a cluster. Standalone nodes take 0.4, since they send nothing.
STARTUP_S_PER_PAIR = 5e-4  # 100 nodes take 5 s to meet.

Records = Mapping[str, RunRecord]
"""The run of each of the `SETUPS`, or of each option."""


def run_setups(
    scenario: Scenario, progress: processes.Progress = processes.ignore_progress, jobs: int | None = 1
) -> Records:
    """Simulate every setup on the same requests, hardware and faults, in up to `jobs` processes.

    If `jobs` is None, it depends on the size of the run.
    """
    variants = {
        "cluster_cloud": replace(scenario, cloud=True),
        "cluster": replace(scenario, cloud=False),
        "local": with_local_caches(scenario),
    }
    records = run_variants(variants, load_requests(scenario), progress, jobs)
    records["no_cache"] = _replay_without_cache(records["local"])
    return {setup: records[setup] for setup in SETUPS}


def with_local_caches(scenario: Scenario) -> Scenario:
    """Return `scenario` with standalone nodes. They keep their tiers and policy, so only the sharing differs."""
    return replace(scenario, cloud=False, no_encoder=False, standalone=True)


def run_variants(
    variants: Mapping[str, Scenario], requests: Requests, progress: processes.Progress, jobs: int | None
) -> dict[str, RunRecord]:
    """Simulate variants of one fleet on the same `requests`, and return their runs under the same keys."""
    scenarios = list(variants.values())
    if jobs is None:
        jobs = _choose_jobs(scenarios[0], len(requests))
    runs = dict(processes.map_with_progress(partial(simulate, requests=requests), scenarios, jobs, progress))
    return {name: runs[index] for index, name in enumerate(variants)}


def _estimate_run_s(scenario: Scenario, requests: int) -> float:
    return estimate_cpu_s(scenario.nodes, scenario.hours * HOUR_S, requests) + STARTUP_S_PER_PAIR * scenario.nodes**2


def _choose_jobs(scenario: Scenario, requests: int) -> int:
    is_long = _estimate_run_s(scenario, requests) > SERIAL_CPU_S_MAX
    return len(SETUPS) - 1 if is_long and scenario.nodes <= PARALLEL_NODES_MAX else 1


def estimate_elapsed_s(scenario: Scenario, requests: int, jobs: int | None) -> float:
    """Estimate how long `run_setups` takes on an idle machine."""
    cores = min(jobs or _choose_jobs(scenario, requests), os.cpu_count() or 1)
    return _estimate_run_s(scenario, requests) * max(1.0, CLUSTER_RUNS / cores)


def added_monthly_usd(totals: Mapping[str, Any], cost: str = "monthly_usd") -> float:
    """Return what the cloud tier adds to a site's monthly `cost`, given the totals of each setup."""
    added: float = totals["cluster_cloud"][cost]["all"] - totals["cluster"][cost]["all"]
    return round(added, 6)


def configured_setup(has_cloud: bool) -> str:
    """Return the setup that a scenario itself describes, which reports break down in detail."""
    return "cluster_cloud" if has_cloud else "cluster"


def summarize(scenario: Scenario, records: Records) -> dict[str, Any]:
    """Return the statistics of the configured setup, the totals of every setup and the conclusion."""
    totals = {setup: measure.summarize_totals(record) for setup, record in records.items()}
    scores = {setup: Score.from_totals(total) for setup, total in totals.items()}
    requests = records["cluster"].requests
    verdict = withhold_verdict(scenario.workload, len(requests), requests.active_devices, len(requests.addresses))
    if not verdict:
        cloud_usd = added_monthly_usd(totals, "monthly_usd_warm")
        verdict = conclude(scores, has_helper=bool(scenario.helper), cloud_usd=cloud_usd)
    faster_model_ms = measure.find_faster_model_ms(records["cluster_cloud"], records["cluster"])
    return {
        **measure.summarize(records[configured_setup(scenario.cloud)]),
        "comparison": totals,
        "misses": count_misses(records["cluster"]),
        "faster_model_ms": faster_model_ms,
        "conclusion": explain_idle_cloud(verdict, scenario.model, faster_model_ms),
    }


def _replay_without_cache(local: RunRecord) -> RunRecord:
    """Encode every request of `local` on its own device, with the same downtime and the same bounded queue."""
    scenario, requests, profile = local.scenario, local.requests, local.scenario.profile
    outcomes = np.where(local.outcomes == Outcome.DOWN, Outcome.DOWN, Outcome.ENCODER).astype(np.int8)
    latencies = np.zeros(len(requests))
    mean_s, lanes = profile.encode_s[scenario.timed_model], profile.lanes(scenario.timed_model)
    for device in range(scenario.devices):  # Without a cache there is no round trip to a node.
        mask = (requests.devices == device) & (outcomes == Outcome.ENCODER)
        times_s = sample_encode_times(mean_s, scenario.seed, device)
        latencies[mask] = replay_encodes(requests.times[mask], times_s, lanes, lanes + WAITING_IMAGES_MAX)
    is_refused = np.isnan(latencies)
    outcomes[is_refused], latencies[is_refused] = Outcome.FAILED, 0.0
    return RunRecord(scenario, requests, outcomes, latencies, meters=[Meter(int((outcomes == Outcome.ENCODER).sum()))])
