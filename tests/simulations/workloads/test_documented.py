"""The help lists every workload parameter, and docs/simulator.md the names that scenarios accept."""

from __future__ import annotations

import re
from dataclasses import fields
from pathlib import Path

import pytest
from edgecache.simulations import cli
from edgecache.simulations.faults import FAULTS
from edgecache.simulations.machines.devices import DEVICES, MEASUREMENTS, MODELS
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.workloads.catalog import WORKLOADS

TEXT = (Path(__file__).parents[3] / "docs" / "simulator.md").read_text()


@pytest.mark.parametrize("name", WORKLOADS)
def test_each_parameter_of_a_workload_is_in_the_help(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        cli.main(["cluster", "--help-all"])
    section = capsys.readouterr().out.partition("\nWorkloads")[2]
    row = re.search(rf"^  {name} .*(\n   .*)*", section, re.M)[0]
    assert re.findall(r"(\w+)=([^,\s]+)", row) == [(each.name, repr(each.default)) for each in fields(WORKLOADS[name])]


def test_all_names_for_a_scenario_are_documented() -> None:
    for name in (
        *FAULTS,
        *DEVICES,
        *MODELS,
        *MEASUREMENTS,
        *(link for link in LINKS if link != "loopback"),
    ):
        assert name in TEXT, name
