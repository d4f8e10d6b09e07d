"""The simulation matches five real processes in which nodes respond and, approximately, in latency.

Latency depends on the machine's load, so that test runs with `make soak`. `make agreement` prints the figures.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path
from statistics import median

import pytest
from edgecache.simulations.machines import modeled
from edgecache.simulations.replay import load_requests

from benchmarks.simulator import agreement
from benchmarks.simulator.agreement import Calibration, Side, compare
from tests import forks
from tests.system.nodes import Nodes

# These bound the median error of the runs, as benchmarks/README.md says. If a busy machine stalls a node for a quarter
# of a second, another node encodes.
POINTS_MAX = 0.02
TIMES_MAX = 0.25
RUNS = 3


@pytest.fixture(autouse=True)
def constant_encode_time(monkeypatch):
    """The real nodes' encoder sleeps for a fixed time, so the simulated one must not have a real model's jitter."""
    monkeypatch.setattr(modeled, "ENCODE_SIGMA", 0.0)


def compare_repeatedly(folder: Path, duration_s: float, **options) -> list[tuple[Side, Side]]:
    runs = []
    for number in range(RUNS):
        (directory := folder / str(number)).mkdir()
        runs.append(compare(duration_s, 1, directory, **options))
    return runs


def assert_sources_agree(runs: list[tuple[Side, Side]]) -> None:
    for tier in runs[0][0].shares:
        errors = [simulated.shares[tier] - real.shares[tier] for real, simulated in runs]
        print(tier, errors)
        assert abs(median(errors)) <= POINTS_MAX, (tier, errors)


def test_fitted_device_reproduces_the_calibrated_latencies():
    plan = agreement.scenario(15.0, 1, "vit-b16")
    requests, ids = load_requests(plan), [f"{number:032x}" for number in range(1, plan.devices + 1)]
    device = agreement.fit_device(plan, requests, ids, Calibration(memory_s=0.003, peer_s=0.007, miss_s=0.1))
    medians = agreement.side(agreement.simulated(plan, requests, ids, device)).by_tier_ms
    assert medians == pytest.approx({"memory": 3, "peer": 7, "encoder": 100}, abs=0.2)


@pytest.mark.timeout(300)
@pytest.mark.usefixtures("high_priority")
def test_simulation_matches_real_hit_sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agreement, "Nodes", partial(Nodes, is_forked=True, workers=forks.EDGECACHE))
    runs = compare_repeatedly(tmp_path, 10.0, images=2)
    assert all(real.shares[tier] > 0.05 for real, _ in runs for tier in ("memory", "peer", "encoder"))
    assert_sources_agree(runs)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_simulation_matches_real_latencies(tmp_path: Path) -> None:
    assert_sources_agree(runs := compare_repeatedly(tmp_path, 60.0))
    for name in ("p50_ms", "p95_ms"):
        errors = [getattr(simulated, name) / getattr(real, name) - 1 for real, simulated in runs]
        print(name, errors)
        assert abs(median(errors)) <= TIMES_MAX, (name, errors)
