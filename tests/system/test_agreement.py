"""The simulation matches five real processes in which nodes respond and, approximately, in latency.

Latency depends on the machine's load, so that test runs with `make soak`. `make agreement` prints the figures.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from edgecache.simulations.machines import modeled
from edgecache.simulations.replay import load_requests

from benchmarks import agreement
from benchmarks.agreement import Calibration, Side, compare
from tests import forks
from tests.system.nodes import Nodes

POINTS_MAX = 0.01
TIMES_MAX = 0.2
ATTEMPTS = 3


@pytest.fixture(autouse=True)
def constant_encode_time(monkeypatch):
    """The real nodes' encoder sleeps for a fixed time, so the simulated one must not have a real model's jitter."""
    monkeypatch.setattr(modeled, "ENCODE_SIGMA", 0.0)


def agree_on_sources(real: Side, simulated: Side) -> bool:
    return all(abs(real.shares[tier] - simulated.shares[tier]) <= POINTS_MAX for tier in real.shares)


def agree_on_times(real: Side, simulated: Side) -> bool:
    return all(abs(getattr(simulated, name) / getattr(real, name) - 1) <= TIMES_MAX for name in ("p50_ms", "p95_ms"))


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
    # If a busy machine stalls a node for a quarter of a second, another node encodes, so retry.
    sides: list[tuple[Side, Side]] = []
    for attempt in range(ATTEMPTS):
        directory = tmp_path / str(attempt)
        directory.mkdir()
        sides.append(compare(15.0, 1, directory, images=2))
        real, simulated = sides[-1]
        if agree_on_sources(real, simulated):
            assert all(real.shares[tier] > 0.05 for tier in ("memory", "peer", "encoder"))
            return
    raise AssertionError(sides)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_simulation_matches_real_latencies(tmp_path: Path) -> None:
    sides: list[tuple[Side, Side]] = []
    for attempt in range(ATTEMPTS):
        directory = tmp_path / str(attempt)
        directory.mkdir()
        sides.append(compare(60.0, 1, directory))
        if agree_on_sources(*sides[-1]) and agree_on_times(*sides[-1]):
            return
    raise AssertionError(sides)
