"""The files in packaging/ use flags, variables, routes and directories that exist."""

from __future__ import annotations

import configparser
import re
import shlex
from pathlib import Path

import pytest
import yaml
from edgecache.compat import parse_toml
from edgecache.node import config, setting_values
from edgecache.node.http.openapi import document

ROOT = Path(__file__).parents[1]
PACKAGING = ROOT / "packaging"
POD = yaml.safe_load((PACKAGING / "kubernetes.yaml").read_text())["spec"]["template"]["spec"]
(NODE,) = POD["containers"]


def test_systemd_unit_uses_valid_settings() -> None:
    unit = configparser.ConfigParser(interpolation=None)
    unit.optionxform = str
    unit.read(PACKAGING / "edgecache.service")
    program, *flags = shlex.split(unit["Service"]["ExecStart"])
    variable, _, value = unit["Service"]["Environment"].partition("=")
    assert Path(program).name == "edgecache-node"
    data_dir = config.load(flags, {variable: value.replace("%S", "/var/lib")}).data_dir
    assert data_dir == Path("/var/lib") / unit["Service"]["StateDirectory"]


def test_kubernetes_probes_match_the_listen_address() -> None:
    settings = config.load(NODE["args"], {variable["name"]: "kiosk" for variable in NODE["env"]})
    ports = {port["name"]: port["containerPort"] for port in NODE["ports"]}
    assert settings.listen[1] == ports["http"]
    assert settings.peer_candidates(ports["http"])[0][1] == ports["peers"] == ports["members"]
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert NODE[probe]["httpGet"]["path"] in document()["paths"]
    mounted = {mount["mountPath"] for mount in NODE["volumeMounts"]}
    assert str(settings.cluster_key.parent) in mounted
    assert {mount["name"] for mount in NODE["volumeMounts"]} == {volume["name"] for volume in POD["volumes"]}


def test_container_build_copies_all_sources() -> None:
    lines = (PACKAGING / "Containerfile").read_text().splitlines()
    copied = {
        name for line in lines if line.startswith("COPY ") and "--from" not in line for name in line.split()[1:-1]
    }
    packages = parse_toml((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"]
    folders = {package.split(".")[1] for package in packages if "." in package}
    assert copied == folders | {path.name for path in ROOT.glob("*.py")} | {
        "pyproject.toml",
        "README.md",
        "LICENSE",
        "py.typed",
    }


@pytest.mark.parametrize("page", [*PACKAGING.iterdir(), ROOT / "docs/running.md"], ids=lambda page: page.name)
def test_environment_variables_exist(page: Path) -> None:
    known = {f"EDGECACHE_{key.upper()}" for key in setting_values.PARSERS} | {"EDGECACHE_URL", "EDGECACHE_NATIVE"}
    assert set(re.findall(r"\bEDGECACHE_[A-Z_]+\b", page.read_text())) <= known
