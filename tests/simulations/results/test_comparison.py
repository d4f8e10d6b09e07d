"""The comparison of setups and its conclusion."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from edgecache.simulations.machines.modeled import WAITING_IMAGES_MAX
from edgecache.simulations.record import Outcome
from edgecache.simulations.replay import fit_to_log
from edgecache.simulations.results import comparison, conclusion
from edgecache.simulations.results.conclusion import SETUPS, Score, conclude
from edgecache.simulations.scenario import Scenario, load_scenario


@pytest.fixture(autouse=True)
def short_logs(monkeypatch):
    """Give the logs of these tests a verdict. They have exactly this many requests, or more."""
    monkeypatch.setattr(conclusion, "LOG_REQUESTS_MIN", 24)


def from_log(directory: Path, rows: Iterable[tuple[int, int, int]]) -> Scenario:
    path = directory / "log.csv"
    path.write_text("time,device,image\n" + "".join("{},{},{}\n".format(*row) for row in rows))
    return fit_to_log(Scenario(workload=str(path)))


def compare(scenario: Scenario) -> dict[str, Any]:
    return comparison.summarize(scenario, comparison.run_setups(scenario))


def test_cluster_encodes_shared_images_once(tmp_path: Path) -> None:
    result = compare(from_log(tmp_path, ((2 * n, n % 3, n % 4) for n in range(24))))
    totals = result["comparison"].values()
    assert [total["encodes"] for total in totals] == [24, 12, 4, 4]
    assert [total["bytes"]["lan"] > 0 for total in totals] == [False, False, True, True]
    assert [total["bytes"]["uplink_up"] > 0 for total in totals] == [False, False, False, True]
    assert result["best_hit_rate"] == result["hit_rate"] == pytest.approx(20 / 24)
    assert result["conclusion"].startswith("A cluster is worth it:")


def test_cluster_is_not_worth_it_without_shared_images(tmp_path: Path) -> None:
    result = compare(from_log(tmp_path, ((2 * n, n % 3, n % 6) for n in range(24))))
    assert result["comparison"]["local"]["hit_rate"] == result["best_hit_rate"] == 0.75
    assert result["conclusion"].startswith("A cluster is not worth it:")


def test_every_setup_has_the_same_queue_limit(tmp_path: Path) -> None:
    result = compare(from_log(tmp_path, ((0, 0, n) for n in range(4 + WAITING_IMAGES_MAX + 6))))  # Four lanes.
    assert [total["failed"] for total in result["comparison"].values()] == [6] * 4


def test_local_caches_suffer_the_same_faults_and_have_no_helper() -> None:
    settings = {"devices": 2, "hours": 0.1, "no_encoder": True, "faults": ["churn", "rolling-upgrade"]}
    records = comparison.run_setups(load_scenario("jetson", {**settings, "workload": "kiosks"}))
    down = {int((record.outcomes == Outcome.DOWN).sum()) for record in records.values()}
    assert len(down) == 1
    assert down != {0}
    assert (records["local"].encodes > 0).tolist() == [True, True, False]


def test_progress_advances_through_a_gap_in_the_log(tmp_path: Path) -> None:
    fractions: list[float] = []
    comparison.run_setups(from_log(tmp_path, [(0, 0, 0), (3000, 0, 0)]), lambda done, _: fractions.append(done))
    assert fractions == sorted(fractions)
    assert fractions[-1] == 1
    assert any(0.1 < done < 0.3 for done in fractions)


@pytest.mark.parametrize(
    ("means_ms", "expected"),
    [
        ((400, 100, 91, 91), "is not worth it: mean latency is 91.0 ms, against 100.0 ms with a local cache"),
        ((400, 100, 89, 85), "The cloud tier is not worth it: mean latency is 85.0 ms"),
        ((400, 100, 92, 89), "The cloud tier is not worth it"),
        ((400, 100, 80, 60), "The cloud tier is worth it: mean latency is 60.0 ms"),
        ((400, 100, 99, 70), "is worth it only with a cloud tier: mean latency is 99.0 ms without one"),
        ((5, 7, 6, 6), "and 5.0 ms with no cache at all"),
        ((None, None, None, None), "is not worth it"),
    ],
)
def test_conclusion_requires_a_clear_gain(means_ms: tuple[float | None, ...], expected: str) -> None:
    assert expected in conclude(dict(zip(SETUPS, map(Score, means_ms), strict=True)))


def test_dropping_requests_does_not_count_as_a_gain() -> None:
    scores = dict(zip(SETUPS, (Score(400), Score(100), Score(10, 0.5), Score(10, 0.5)), strict=True))
    assert "not worth it: mean latency is 10.0 ms (50.0% of requests fail)" in conclude(scores)


@pytest.mark.parametrize(("devices", "hours", "is_parallel"), [(2, 0.01, False), (8, 24, True), (400, 24, False)])
def test_only_long_runs_that_fit_in_memory_use_several_processes(monkeypatch, devices, hours, is_parallel):
    monkeypatch.setattr("os.cpu_count", lambda: 8)
    scenario = replace(load_scenario("retail", {}), devices=devices, hours=hours)
    chosen_s, serial_s = (comparison.estimate_elapsed_s(scenario, int(5000 * hours), jobs) for jobs in (None, 1))
    assert (chosen_s < serial_s) == is_parallel
