"""docs/simulations.md lists every workload parameter, its default, and the names that scenarios accept."""

from __future__ import annotations

import re
from dataclasses import fields
from pathlib import Path

import pytest
from edgecache.simulations.faults import FAULTS
from edgecache.simulations.machines.devices import DEVICES, MEASUREMENTS, MODELS
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.workloads.catalog import WORKLOADS

TEXT = (Path(__file__).parents[3] / "docs" / "simulations.md").read_text()


@pytest.mark.parametrize("name", WORKLOADS)
def test_each_parameter_of_a_workload_is_documented(name: str) -> None:
    row = next(line for line in TEXT.splitlines() if line.startswith(f"| `{name}` |"))
    own = [field for field in fields(WORKLOADS[name]) if not (name == "flash-crowd" and "crowd" not in field.name)]
    for parameter in own:
        if parameter.default == "":  # The user supplies this file.
            assert f"`{parameter.name}`" in row
            continue
        documented = re.search(rf"`{parameter.name}`(?: at)? ([0-9][0-9,.]*)", row)
        assert documented is not None, parameter.name
        assert float(documented[1].rstrip(".").replace(",", "")) == parameter.default


def test_all_names_for_a_scenario_are_documented() -> None:
    for name in (
        *FAULTS,
        *DEVICES,
        *MODELS,
        *MEASUREMENTS,
        *(link for link in LINKS if link != "loopback"),
    ):
        assert name in TEXT, name
