"""The files in packaging/ use flags, variables, routes and directories that exist."""

from __future__ import annotations

import importlib.util
import re
import shlex
from pathlib import Path

import pytest
import yaml
from edgecache.common.extras import REQUIREMENTS
from edgecache.node.api.http.openapi import document
from edgecache.node.daemon import real_machine as device
from edgecache.node.daemon.user_settings import config

ROOT = Path(__file__).parents[1]
PACKAGING = ROOT / "packaging"
POD = yaml.safe_load((PACKAGING / "kubernetes.yaml").read_text())["spec"]["template"]["spec"]
(NODE,) = POD["containers"]
UNIT = (PACKAGING / "edgecache.service").read_text().replace("%S", "/var/lib")
CONTAINERFILE = (PACKAGING / "Containerfile").read_text()


def read_words(text, prefix):
    return shlex.split(" ".join(re.findall(rf"^{prefix}(.*)", text, re.M)))


def read_variables(text, prefix):
    return dict(word.split("=", 1) for word in read_words(text, prefix))


# The flags and the environment that each file gives its node.
DEPLOYMENTS = {
    "service": (read_words(UNIT, "ExecStart=")[1:], read_variables(UNIT, "Environment=")),
    "container": ([], read_variables(CONTAINERFILE, "ENV ")),
    "kubernetes": (NODE["args"], {variable["name"]: variable.get("value", "kiosk") for variable in NODE["env"]}),
}


def test_systemd_unit_uses_valid_settings() -> None:
    assert Path(read_words(UNIT, "ExecStart=")[0]).name == "edgecache-node"
    assert config.load(*DEPLOYMENTS["service"]).data_dir == Path("/var/lib", *read_words(UNIT, "StateDirectory="))


def test_stop_signals_only_the_node_and_gives_it_the_same_time_everywhere() -> None:
    assert read_words(UNIT, "KillMode=") == ["mixed"]
    (timeout_s,) = read_words(UNIT, "TimeoutStopSec=")
    assert POD["terminationGracePeriodSeconds"] == int(timeout_s)
    commands = re.findall(r"^podman run .*", (ROOT / "docs/running.md").read_text(), re.M)
    assert commands
    assert all(f" --stop-timeout {timeout_s} " in command for command in commands)


def test_service_shares_new_files_with_their_group_but_not_its_data_directory() -> None:
    assert (read_words(UNIT, "UMask="), read_words(UNIT, "StateDirectoryMode=")) == (["0007"], ["0700"])


@pytest.mark.parametrize("deployment", DEPLOYMENTS)
@pytest.mark.parametrize(
    ("missing", "flags", "variables", "expected"),
    [
        ([], [], {}, ["dinov2-small"]),
        (["torch"], [], {}, ["dinov2-small"]),
        (["torch", "PIL"], [], {}, []),
        (["torch"], ["--encoder", "siglip-base"], {}, ["siglip-base"]),
        (["torch"], ["--no-encoder"], {}, []),
        (["torch"], [], {"EDGECACHE_ENCODER": "siglip-base"}, ["siglip-base"]),
        (["torch"], [], {"EDGECACHE_NO_ENCODER": "1"}, []),
        (["torch"], [], {"EDGECACHE_CONFIG": "siglip.toml"}, ["siglip-base"]),
        (["torch"], ["--config", "none.toml"], {}, []),
    ],
)
async def test_deployments_run_a_preset_unless_another_choice_exists(
    deployment, missing, flags, variables, expected, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "siglip.toml").write_text('encoder = "siglip-base"')
    (tmp_path / "none.toml").write_text("no_encoder = true")
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None if name in missing else name)
    own_flags, own_variables = DEPLOYMENTS[deployment]
    workers = await device._create_encoders(config.load([*own_flags, *flags], own_variables | variables))
    assert [worker.spec for worker in workers] == expected


@pytest.mark.parametrize("deployment", DEPLOYMENTS)
def test_deployments_can_be_cloud_nodes(deployment):
    flags, variables = DEPLOYMENTS[deployment]
    assert config.load([*flags, "--role", "cloud"], variables).role == "cloud"


def test_container_installs_pillow_but_not_torch():
    packages = REQUIREMENTS[re.search(r"EXTRAS=(\w+)", CONTAINERFILE)[1]]
    assert "Pillow" in packages
    assert "torch" not in packages


def test_kubernetes_probes_match_the_listen_address() -> None:
    settings = config.load(*DEPLOYMENTS["kubernetes"])
    ports = {port["name"]: port["containerPort"] for port in NODE["ports"]}
    assert settings.listen[1] == ports["http"]
    assert settings.peer_candidates(ports["http"])[0][1] == ports["peers"] == ports["members"]
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert NODE[probe]["httpGet"]["path"] in document()["paths"]
    mounted = {mount["mountPath"] for mount in NODE["volumeMounts"]}
    assert str(settings.cluster_key.parent) in mounted
    assert {mount["name"] for mount in NODE["volumeMounts"]} == {volume["name"] for volume in POD["volumes"]}


def test_container_build_copies_all_sources() -> None:
    lines = CONTAINERFILE.splitlines()
    copied = {
        name for line in lines if line.startswith("COPY ") and "--from" not in line for name in line.split()[1:-1]
    }
    folders = {path.parent.name for path in ROOT.glob("*/__init__.py")}
    assert copied == folders | {path.name for path in ROOT.glob("*.py")} | {
        "pyproject.toml",
        "README.md",
        "LICENSE",
        "py.typed",
        "packaging/edgecache_run.pth",
    }


@pytest.mark.parametrize("page", [*PACKAGING.iterdir(), ROOT / "docs/running.md"], ids=lambda page: page.name)
def test_environment_variables_exist(page: Path) -> None:
    known = {f"EDGECACHE_{key.upper()}" for key in config.PARSERS} | {
        "EDGECACHE_URL",
        "EDGECACHE_TOKEN",
        "EDGECACHE_NATIVE",
    }
    assert set(re.findall(r"\bEDGECACHE_[A-Z_]+\b", page.read_text())) <= known
