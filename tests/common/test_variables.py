"""The warning about unknown environment variables."""

import os
import re
import subprocess
from pathlib import Path

import edgecache
import pytest
from edgecache.common.variables import NAMES, describe_unknown_variables, warn_about_unknown_variables
from edgecache.node.daemon.user_settings.config import PARSERS

from tests import forks

ROOT = Path(__file__).parents[2]


def test_known_names_are_those_that_the_code_and_packaging_use():
    packages = ("cli", "client", "common", "encoder", "integrations", "node", "protocol", "simulations")
    sources = [path for name in packages for path in (ROOT / name).rglob("*.py")]
    texts = [path.read_text() for path in (*sources, *(ROOT / "packaging").iterdir()) if path.is_file()]
    used = {name.lower() for text in texts for name in re.findall(r"\bEDGECACHE_([A-Z_]+)", text)}
    assert used | set(PARSERS) == NAMES, "update NAMES in common/variables.py"


@pytest.mark.parametrize(
    ("name", "suggestion"),
    [
        ("MEMROY", "MEMORY"),
        ("CLUSTERKEY", "CLUSTER_KEY"),
        ("CLUSTER_KEY_FILE", "CLUSTER_KEY"),
        ("SEEDS", "SEED"),
        ("url", "URL"),
        ("SERVER_URL", "URL"),
        ("PORT", "LISTEN"),
        ("MODEL", "ENCODER"),
        ("BANANA", None),
        ("", None),
    ],
)
def test_closest_variable_is_suggested_and_the_value_is_hidden(name, suggestion):
    hint = f"; did you mean EDGECACHE_{suggestion}?" if suggestion else ""
    assert describe_unknown_variables({f"EDGECACHE_{name}": "secret", "EDGECACHE_URL": "x", "HOME": "/"}) == [
        f"Ignoring the unknown environment variable EDGECACHE_{name}{hint}"
    ]


def test_control_characters_are_escaped():
    assert describe_unknown_variables({"EDGECACHE_\x1b[2J\n": ""})[0].isprintable()


@pytest.mark.parametrize("service", ["EDGECACHE", "EDGECACHE_CLOUD_2"])
def test_kubernetes_service_links_are_expected(service):
    links = {"SERVICE_HOST": "10.0.0.11", "SERVICE_PORT": "7440", "SERVICE_PORT_HTTP_2": "7440"}
    for port, protocol in ((7440, "TCP"), (7441, "UDP")):
        url, name = f"{protocol.lower()}://10.0.0.11:{port}", f"PORT_{port}_{protocol}"
        links |= {
            "PORT": url,
            name: url,
            f"{name}_PROTO": "tcp",
            f"{name}_PORT": str(port),
            f"{name}_ADDR": "10.0.0.11",
        }
    assert describe_unknown_variables({f"{service}_{name}": value for name, value in links.items()}) == []


def test_clients_warn_once(monkeypatch, caplog):
    monkeypatch.setenv("EDGECACHE_TOKNE", "secret")
    warn_about_unknown_variables.cache_clear()
    for _ in range(2):
        edgecache.Client("http://127.0.0.1:7440")
    assert caplog.text.count("EDGECACHE_TOKNE; did you mean EDGECACHE_TOKEN?") == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("entry_point", "arguments"),
    [
        ("cli.start import client_main", "key new key"),
        ("node.cli import node_main", "--no-mdns --listen 127.0.0.1:0 --cluster-key missing --data-dir data"),
        ("simulations.start import main", "policies --trace missing.csv"),
        ("encoder.workbench.start import main", "bench --encoder dinov2-small --json missing/out.json"),
    ],
)
def test_every_command_warns(tmp_path, entry_point, arguments):
    command = [forks.EDGECACHE.python, "-c", f"from edgecache.{entry_point} as run; run()", *arguments.split()]
    environment = os.environ | {"EDGECACHE_MEMROY": "1GiB"}
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert result.stderr.count("did you mean EDGECACHE_MEMORY?") == 1, result.stderr
