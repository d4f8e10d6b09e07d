"""Capacity planning and the `edgecache-sim plan` command."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from edgecache.simulations import cli
from edgecache.simulations.results import conclusion, plan
from edgecache.simulations.scenario import Scenario

MIB = 2**20


def stub_simulation(monkeypatch: pytest.MonkeyPatch, get_p95_ms: Callable[[Scenario], float]) -> None:
    def summarize(scenario: Scenario) -> dict[str, object]:
        return {"failed": 0, "hit_rate_warm": 0.9, "latency_ms": {"warm": {"p50": 1.0, "p95": get_p95_ms(scenario)}}}

    monkeypatch.setattr(plan, "simulate", lambda scenario, progress: scenario)
    monkeypatch.setattr(plan, "summarize_totals", summarize)


def stub_trials(monkeypatch: pytest.MonkeyPatch, is_enough: Callable[[int, int, str], bool]) -> None:
    """Replace the simulation with a predicate on the memory in MiB, the replica count and the uplink."""

    def get_p95_ms(scenario: Scenario) -> float:
        uplink = scenario.uplink if scenario.cloud else "none"
        return 79.0 if is_enough(scenario.memory_bytes // MIB, scenario.replicas, uplink) else 81.0

    stub_simulation(monkeypatch, get_p95_ms)


@pytest.mark.parametrize("minimum", [4, 8, 64, 1024, 2048])
def test_smallest_sufficient_memory_is_found(monkeypatch: pytest.MonkeyPatch, minimum: int) -> None:
    stub_trials(monkeypatch, lambda memory, replicas, uplink: memory >= minimum)
    found = plan.plan(Scenario(hours=0.1), 80.0)
    assert found.best is not None
    assert (found.best.memory_bytes, found.best.replicas, found.best.uplink) == (minimum * MIB, 1, "none")
    assert len(found.candidates) <= 5 + 7  # A binary search, plus one trial of each other cluster configuration.


def test_cloud_or_replicas_are_recommended_if_they_save_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    minimum = {(1, "none"): 256, (2, "none"): 512, (1, "4g"): 256, (1, "5g"): 64, (2, "5g"): 64, (2, "wan"): 32}
    stub_trials(monkeypatch, lambda memory, replicas, uplink: memory >= minimum.get((replicas, uplink), 10**6))
    found = plan.plan(Scenario(hours=0.1), 80.0)
    assert found.best is not None
    assert (found.best.memory_bytes, found.best.replicas, found.best.uplink) == (32 * MIB, 2, "wan")


def test_report_explains_why_there_is_no_solution(monkeypatch: pytest.MonkeyPatch) -> None:
    stub_trials(monkeypatch, lambda memory, replicas, uplink: False)
    scenario = Scenario(hours=0.1)
    found = plan.plan(scenario, 80.0)
    assert found.best is None
    assert len(found.candidates) == len(plan.REPLICAS) * len(plan.UPLINKS)
    output = plan.format_report(found, scenario, 80.0)
    assert "nothing up to 2048 MiB each keeps p95 below 80 ms" in output
    assert "encoding one takes 430 ms: more memory will not help" in output


def test_every_seed_must_meet_target(monkeypatch: pytest.MonkeyPatch) -> None:
    """The p95 varies by 10 ms between seeds, so a single seed would accept 16 MiB."""
    scatter_ms = {5: 0.0, 6: 5.0, 7: -5.0}
    typical_ms = {4 * MIB: 95.0, 8 * MIB: 90.0, 16 * MIB: 78.0}
    runs = []

    def run(scenario: Scenario) -> float:
        runs.append((scenario.memory_bytes, scenario.seed))
        return typical_ms.get(scenario.memory_bytes, 60.0) + scatter_ms[scenario.seed]

    stub_simulation(monkeypatch, run)
    scenario = Scenario(hours=0.1, seed=5)
    single_seed = plan.plan(scenario, 80.0, seeds=1)
    assert single_seed.best is not None
    assert single_seed.best.memory_bytes == 16 * MIB
    runs.clear()
    found = plan.plan(scenario, 80.0, seeds=3)
    assert found.best is not None
    assert found.best.memory_bytes == 32 * MIB
    assert {seed for memory, seed in runs if memory == 16 * MIB} == {5, 6}
    output = plan.format_report(found, scenario, 80.0, seeds=3)
    assert "32 MiB for features on each of 8 × rpi5, --replicas 1, no cloud tier: p95 55.0-65.0 ms" in output
    assert "seeds 5 to 7, the worst decides" in output
    best = plan.as_json(found)["best"]
    assert (best["p95_ms"], best["p95_ms_by_seed"], best["is_enough"]) == (65.0, [60.0, 65.0, 55.0], True)


def test_seed_without_responses_has_no_p95() -> None:
    no_responses = plan.Candidate(
        4 * MIB, 1, "none", (plan.RunResult(0.9, 1.0, 50.0, True), plan.RunResult(0.0, None, None, False))
    )
    assert (no_responses.meets_target, no_responses.worst.p95_ms) == (False, None)
    output = plan.format_report(plan.Plan(None, [no_responses], 0.0, 10, 2), Scenario(), 80.0)
    assert output.splitlines()[-1].split() == ["4", "1", "none", "0.0%", "2", "no"]


def test_plan_accepts_request_log(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log, out = tmp_path / "log.csv", tmp_path / "plan.json"
    monkeypatch.setattr(conclusion, "LOG_REQUESTS_MIN", 60)
    lines = [f"{number * 2},cam-{number % 3},{number % 12:064x}\n" for number in range(60)]
    log.write_text("time,device,digest\n" + "".join(lines))
    arguments = ["plan", "--profile", "rpi5", "--workload", str(log), "--p95-ms", "80", "--quiet"]
    assert cli.main([*arguments, "--json", str(out)]) == 0
    best = json.loads(out.read_text())["best"]
    assert (best["memory_bytes"], best["replicas"], best["uplink"]) == (4 * MIB, 1, "none")
    assert best["p95_ms"] <= 80
    output = capsys.readouterr().out
    assert "4 MiB for features on each of 3 × rpi5, --replicas 1, no cloud tier" in output
    assert f"60 requests from 3 devices, 1.98 min of {log}, vit-b16 in 430 ms, wifi, seeds 1 to 3" in output
    assert output.endswith("a local cache of the same size on each device also meets it.\n")


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--p95-ms", "0"], "--p95-ms 0: expected more than 0"),
        (["--p95-ms", "nan"], "--p95-ms nan: expected more than 0"),
        (["--p95-ms", "inf"], "--p95-ms inf: expected more than 0"),
        (["--p95-ms", "80", "--seeds", "0"], "--seeds 0: expected 1 to 100"),
        (["--p95-ms", "80", "--seed", str(2**53 - 2)], f"the last seed would be {2**53}; the limit is"),
        (["--p95-ms", "80", "--encode-ms", "-3"], "encode_ms = -3 of device rpi5: expected more than 0"),
        (["--p95-ms", "80", "--profile", "toaster"], "unknown device 'toaster'"),
        (["--p95-ms", "80", "--workload", "carnival"], "unknown workload 'carnival'"),
        (["--p95-ms", "80", "--workload", "nowhere.csv"], "nowhere.csv: No such file"),
    ],
)
def test_wrong_usage_is_explained(arguments: list[str], reason: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["plan", *arguments, "--quiet"]) == 2
    assert reason in capsys.readouterr().err
