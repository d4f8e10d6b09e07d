"""Replays one workload with no cache, a local cache per device, a cluster, and a cluster with a cloud tier."""

from __future__ import annotations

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
from ..workloads.requests import HOUR_S
from ..world import estimate_cpu_s, simulate
from . import measure
from .conclusion import SETUPS, Score, conclude, describe_short_log

SERIAL_CPU_S_MAX = 3.0  # Shorter runs do not repay the startup of worker processes.
PARALLEL_NODES_MAX = 300  # A run of this size takes about 1 GiB, so larger ones take turns.

Records = Mapping[str, RunRecord]
"""The run of each of the `SETUPS`."""


def run_setups(
    scenario: Scenario, progress: processes.Progress = processes.ignore_progress, jobs: int | None = 1
) -> Records:
    """Simulate every setup on the same requests, hardware and faults, in up to `jobs` processes.

    If `jobs` is None, it depends on the size of the run.
    """
    variants = {
        "cluster_cloud": replace(scenario, cloud=True),
        "cluster": replace(scenario, cloud=False),
        # Standalone nodes have the same tiers and eviction policy, so any difference is due to sharing alone.
        "local": replace(scenario, cloud=False, no_encoder=False, standalone=True),
    }
    requests = load_requests(scenario)
    if jobs is None:
        is_long = estimate_cpu_s(scenario.nodes, scenario.hours * HOUR_S, len(requests)) > SERIAL_CPU_S_MAX
        jobs = len(variants) if is_long and scenario.nodes <= PARALLEL_NODES_MAX else 1
    runs = dict(processes.map_with_progress(partial(simulate, requests=requests), [*variants.values()], jobs, progress))
    records = {setup: runs[index] for index, setup in enumerate(variants)}
    records["no_cache"] = _replay_without_cache(records["local"])
    return {setup: records[setup] for setup in SETUPS}


def configured_setup(has_cloud: bool) -> str:
    """Return the setup that a scenario itself describes, which reports break down in detail."""
    return "cluster_cloud" if has_cloud else "cluster"


def summarize(scenario: Scenario, records: Records) -> dict[str, Any]:
    """Return the statistics of the configured setup, the totals of every setup and the conclusion."""
    totals = {setup: measure.summarize_totals(record) for setup, record in records.items()}
    scores = {
        setup: Score(total["latency_ms"]["mean"], total["failed"] / max(1, total["requests"]))
        for setup, total in totals.items()
    }
    too_short = describe_short_log(scenario.workload, len(records["local"].requests))
    return {
        **measure.summarize(records[configured_setup(scenario.cloud)]),
        "comparison": totals,
        "conclusion": too_short or conclude(scores, has_helper=bool(scenario.helper)),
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
        latencies[mask] = replay_encodes(requests.times[mask], times_s, lanes, WAITING_IMAGES_MAX)
    is_refused = np.isnan(latencies)
    outcomes[is_refused], latencies[is_refused] = Outcome.FAILED, 0.0
    return RunRecord(scenario, requests, outcomes, latencies, meters=[Meter(int((outcomes == Outcome.ENCODER).sum()))])
