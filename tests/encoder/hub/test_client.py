"""Tests for what the requests to a local mock of the Hub reveal."""

import json
import os
import subprocess
import sys

import pytest

from tests.encoder.small_hub import Link, serving

pytestmark = pytest.mark.slow

COMMIT = "c" * 40
# These are all the kinds of request that a download makes.
DOWNLOAD = """
from edgecache.common.hub_snapshots import find_snapshot
from edgecache.encoder.hub import client
assert find_snapshot("org/model") is None
commit = client.resolve_commit("org/model", None)
client.list_nested_names("org/model", commit)
(file,) = client.list_files("org/model", commit)
with open("weights", "ab", buffering=0) as output:
    client.download("org/model", commit, file, output, lambda size: None)
"""
IMPORT_HUB = "from huggingface_hub import HfApi, constants"


def download(directory, prelude, variables):
    """Download a model in a new process, and return the path and the User-Agent of each request."""
    (snapshot := directory / "hub/org/model" / COMMIT).mkdir(parents=True)
    (snapshot / "model.safetensors").write_bytes(b"weights")
    (snapshot.parent / "refs.json").write_text(json.dumps({"main": COMMIT}))
    ours = ("HF_", "DISABLE_TELEMETRY", "DO_NOT_TRACK")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(ours)}
    with serving(directory / "hub", link := Link()) as url:
        environment |= {"HF_ENDPOINT": url, "HF_HOME": str(directory / "home"), **variables}
        subprocess.run([sys.executable, "-c", prelude + DOWNLOAD], env=environment, cwd=directory, check=True)
    assert (directory / "weights").read_bytes() == b"weights"
    return link.requests


@pytest.mark.parametrize(
    ("prelude", "variables"),
    [
        ("", {}),
        (IMPORT_HUB, {}),
        (IMPORT_HUB, {"HF_HUB_DISABLE_TELEMETRY": ""}),
        (f"{IMPORT_HUB}; import os; os.environ['DO_NOT_TRACK'] = '1'", {}),
    ],
)
def test_download_sends_no_telemetry(tmp_path, prelude, variables):
    for path, user_agent in download(tmp_path, prelude, variables):
        assert "org/model" in path
        assert "torch" not in user_agent
        assert "agent/" not in user_agent


@pytest.mark.parametrize(("prelude", "variable"), [("", "DO_NOT_TRACK"), (IMPORT_HUB, "HF_HUB_DISABLE_TELEMETRY")])
def test_user_may_keep_telemetry(tmp_path, prelude, variable):
    pytest.importorskip("torch")
    assert any("torch/" in user_agent for _, user_agent in download(tmp_path, prelude, {variable: "0"}))
