"""One description of a fleet serves `cluster`, `plan` and `sweep`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from edgecache.simulations import cli
from edgecache.simulations.fleet_flags import load_fleet
from edgecache.simulations.parser import build_parser
from edgecache.simulations.scenario import SCENARIOS, Scenario

FLEET = """
devices = 2
hours = 0.004
model = "2KiB"
uplink = "lan"
replicas = 2
device = { kind = "rpi5", encode_ms = 860 }
helper = { kind = "x86-mini-pc", encode_ms = 70 }
grid.seed = [1]
"""


@pytest.fixture(autouse=True)
def fleet(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("fleet.toml").write_text(FLEET)
    Path("grid.toml").write_text("grid.seed = [1]")


def load(flags):
    return load_fleet(build_parser().parse_args(["cluster", *flags.split()]), Scenario())


@pytest.mark.parametrize(
    "command", ["cluster --scenario", "plan --p95-ms 5000 --seeds 1 --scenario", "sweep", "sweep grid.toml --scenario"]
)
def test_every_command_takes_the_file_and_the_flags(command, capsys):
    assert cli.main([*command.split(), "fleet.toml", "--helper", "rpi4", "--no-encoder", "--disk", "1GiB"]) == 0
    output = capsys.readouterr().out
    assert "1 GiB of disk per device" in output
    assert "rpi5, measured: inference 860 ms" in output
    assert "helper rpi4, scaled from the 860 ms measured on rpi5: inference 1980 ms" in output


def test_plan_keeps_the_stated_uplink_and_replicas():
    assert cli.main(["plan", "--scenario", "fleet.toml", "--p95-ms", "0.1", "--json", "plan.json"]) == 1
    tried = json.loads(Path("plan.json").read_text())["tried"]
    assert [(row["replicas"], row["uplink"]) for row in tried] == [(2, "none"), (2, "lan")]


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--helper rpi5", (430, "estimated")),
        ("--helper rpi5 --encode-ms 3000", (3000, "scaled")),
        ("--scenario fleet.toml --helper x86-mini-pc", (70, "measured")),
        ("--scenario fleet.toml --helper-encode-ms 55", (55, "measured")),
    ],
)
def test_helper_runs_the_users_model(flags, expected):
    scenario = load(flags)
    figure = scenario.profile_of(scenario.devices).describe(scenario.timed_model)["encode_ms"]
    assert (figure["value"], figure["kind"]) == expected


def test_scenarios_have_a_real_nodes_capacity():
    for scenario in SCENARIOS.values():
        assert (scenario.memory, scenario.disk_bytes) == (scenario.profile.memory_bytes, 4 << 30)
    scenario = load("--scenario retail --devices 1 --helper x86-mini-pc")
    assert (scenario.memory_of(0), scenario.memory_of(1)) == (2 << 30, 4 << 30)


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("cluster --scenario retail --helper-encode-ms 5", "the helper has a setting but no profile"),
        ("cluster --scenario fleet.toml --helper-encode-ms 0", "encode_ms = 0 of device x86-mini-pc: expected more"),
        ("sweep fleet.toml --seed 2", "both a flag and [grid] set seed"),
    ],
)
def test_invalid_flags_are_explained(command, reason, capsys):
    assert cli.main(command.split()) == 2
    assert reason in capsys.readouterr().err


def test_repeated_workload_warns_that_only_the_last_counts(capsys):
    load("--workload kiosks")
    assert not capsys.readouterr().err
    assert load("--workload first.log --workload kiosks").workload == "kiosks"
    assert "only the last --workload counts, so 'first.log' is ignored" in capsys.readouterr().err
