"""The outlook for day 30 weighs a real run's latencies by a month of requests, or is withheld."""

from __future__ import annotations

import json
from dataclasses import replace

import numpy as np
import pytest
from edgecache.simulations import cli
from edgecache.simulations.record import Outcome, RunRecord
from edgecache.simulations.replay import load_requests
from edgecache.simulations.results import outlook
from edgecache.simulations.results.bounds import find_possible_hits
from edgecache.simulations.results.conclusion import SETUPS
from edgecache.simulations.results.outlook import estimate_outlook
from edgecache.simulations.scenario import load_scenario

HIT_S, MISS_S = 0.002, 0.5
KIOSKS = {"devices": 3, "hours": 8, "per_hour": 20, "catalogue": 200, "model": "2KiB"}


def make_runs(name="kiosks", **settings):
    """Return runs in which each setup gets every hit that it could."""
    scenario = load_scenario(name, KIOSKS | settings if name == "kiosks" else settings)
    requests = load_requests(scenario)
    runs = {}
    for setup, is_hit in find_possible_hits(requests).items():
        outcomes = np.where(is_hit, Outcome.MEMORY, Outcome.ENCODER).astype(np.int8)
        runs[setup] = RunRecord(scenario, requests, outcomes, np.where(is_hit, HIT_S, MISS_S))
    return runs


@pytest.fixture
def generated_hours(monkeypatch):
    """The length of each workload that the outlook generates."""
    hours = []

    def load(scenario):
        hours.append(scenario.hours)
        return load_requests(scenario)

    monkeypatch.setattr(outlook, "load_requests", load)
    return hours


def test_estimate_equals_the_last_week_of_a_whole_month():
    estimates = estimate_outlook(make_runs(sites=3))
    for setup, month in make_runs(sites=3, hours=720).items():
        is_last_week = month.requests.times >= 23 * 86_400
        assert estimates[setup].hit_rate == pytest.approx((month.outcomes[is_last_week] == Outcome.MEMORY).mean(), 1e-5)
        assert estimates[setup].mean_ms == pytest.approx(1000 * month.latencies[is_last_week].mean(), 1e-5)
    assert estimates["local"].hit_rate < estimates["cluster"].hit_rate < estimates["cluster_cloud"].hit_rate


def test_bucket_that_loses_its_races_gains_nothing_later_either():
    runs = make_runs(sites=3)
    runs["cluster_cloud"] = replace(runs["cluster"])
    estimates = estimate_outlook(runs)
    assert estimates["cluster_cloud"] == estimates["cluster"]


@pytest.mark.parametrize(
    ("memory", "disk", "has_outlook"), [("64KiB", 0, False), ("64KiB", "2MiB", True), ("2MiB", 0, True)]
)
def test_evictions_withhold_the_outlook_only_if_they_cost_time(memory, disk, has_outlook):
    assert (estimate_outlook(make_runs(memory=memory, disk=disk)) is not None) == has_outlook


def test_class_with_few_real_requests_withholds_the_outlook():
    runs = make_runs(hours=2)
    possible = find_possible_hits(runs["local"].requests)
    assert 0 < (possible["cluster"] & ~possible["local"]).sum() < outlook.CLASS_REQUESTS_MIN
    assert estimate_outlook(runs) is None


def test_fault_withholds_the_outlook():
    assert estimate_outlook(make_runs(faults=["rolling-upgrade"])) is None


def test_failed_request_withholds_the_outlook():
    runs = make_runs()
    runs["cluster"].outcomes[0] = Outcome.FAILED
    assert estimate_outlook(runs) is None


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        pytest.param("kiosks", {"per_hour": 2000, "hours": 1}, id="memory"),
        pytest.param("kiosks", {"sites": 800, "hours": 1}, id="sites"),
        pytest.param("video", {"devices": 1, "hours": 0.01}, id="slow generator"),
        pytest.param("retail", {"devices": 1, "hours": 1, "per_hour": 6000, "opens": 0, "closes": 24}, id="all day"),
    ],
)
def test_costly_month_is_never_generated(generated_hours, name, settings):
    assert estimate_outlook(make_runs(name, **settings)) is None
    assert max(generated_hours, default=0) <= 24


def test_cost_of_a_month_is_not_extrapolated_from_opening_hours():
    assert estimate_outlook(make_runs("retail", devices=1, hours=1, per_hour=6000, opens=8, closes=9)) is not None


def test_month_with_too_many_images_has_no_outlook():
    assert estimate_outlook(make_runs(lifetime_h=1e-6)) is None


@pytest.fixture
def report(tmp_path, capsys):
    def run(workload):
        """Simulate 200 requests of two kiosks."""
        path, output = tmp_path / "shop.toml", tmp_path / "out.json"
        path.write_text(
            f"devices = 2\nhours = 0.25\nmodel = '2KiB'\nlink = 'lan'\n[device]\nencode_ms = 100\n"
            f"[workload]\nkind = 'kiosks'\nper_hour = 400\noverlap = 1\ncatalogue = 80\nexponent = 0.1\n{workload}"
        )
        assert cli.main(["cluster", "--scenario", str(path), "--quiet", "--json", str(output)]) == 0
        return json.loads(output.read_text()), capsys.readouterr().out

    return run


@pytest.mark.slow
def test_report_says_that_the_gain_from_a_fixed_catalog_ends(report):
    result, text = report("lifetime_h = 1000000")
    mean_ms = result["outlook"]["mean_ms"]
    assert result["conclusion"].startswith("A cluster is worth it")
    assert (
        f"By day 30, a cluster is no longer worth it: mean latency is an estimated {mean_ms['cluster']:.1f} ms, "
        f"against {mean_ms['local']:.1f} ms"
    ) in result["conclusion"]
    assert result["conclusion"].split(". ")[1].startswith("By day 30")
    assert result["is_settled"] is False
    assert result["outlook"]["days"] == 30
    assert result["outlook"]["hit_rate"]["local"] > 0.999
    (row,) = (line for line in text.splitlines() if line.startswith("day 30 mean ms"))
    assert row.split()[4:] == [f"{mean_ms[setup]:.1f}" for setup in SETUPS]
    assert "These options and costs describe the simulated 15 min, not day 30." in text


@pytest.mark.slow
def test_report_says_that_the_gain_from_a_changing_catalog_holds(report):
    result, _ = report("lifetime_h = 0.5")
    assert result["conclusion"].startswith("A cluster is worth it")
    assert "The verdict on a cluster and a bucket holds on day 30." in result["conclusion"]
    assert result["is_settled"] is True
