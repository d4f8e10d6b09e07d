"""A vision-language model on two real nodes: one device does not encode what the other has seen."""

from __future__ import annotations

import json
import subprocess
import sys

import edgecache
import pytest
import torch
from edgecache import SyncClient
from edgecache.client.transports import http as http_transport
from edgecache.integrations import shared_clients

from tests import forks
from tests.integrations.fake_client import settled
from tests.integrations.tiny_vlms import SyntheticImage, model_inputs, tiny
from tests.integrations.torch_modules.layer_calls import layer_calls
from tests.system.nodes import Nodes


def last_token_logits(url: str) -> tuple[list[float], int]:
    """Return the model's final logits for two images, and the number of vision tower runs."""
    model = tiny("qwen3_vl")
    inputs = model_inputs(model, [SyntheticImage(1), SyntheticImage(2)])
    with SyncClient(url) as client, torch.no_grad(), layer_calls(model.model.visual) as runs:
        edgecache.cached(model, client=client)
        logits = model(**inputs).logits[0, -1].tolist()
    return logits, len(runs)


def test_the_second_device_encodes_nothing_that_the_first_has_seen(nodes: Nodes) -> None:
    first_node, second_node = nodes.start_cluster(2, "--no-encoder")
    first, runs = last_token_logits(first_node.url)
    assert runs == 2  # The batch, and its last image alone to test for independence.
    assert last_token_logits(second_node.url) == (first, 0)


def test_short_lived_client_flushes_its_features(nodes: Nodes) -> None:
    node = nodes.start("--no-encoder", "--no-mdns")
    script = """
import sys, torch, edgecache
from edgecache.client.read_through import write_behind
write_behind.LINGER_S = 0.2  # The program ends before its features are sent.
model = edgecache.cached(torch.nn.Tanh().eval(), client=edgecache.SyncClient(sys.argv[1]))
with torch.no_grad():
    model(torch.ones(1, 4))
"""
    run = subprocess.run([forks.TORCH.python, "-c", script, node.url], capture_output=True, text=True, check=False)
    assert (run.returncode, run.stderr) == (0, "")
    assert node.get("/v1/stats").json()["items"] == 1


@pytest.mark.parametrize("exact", [True, False])
def test_cached_model_finds_the_local_node(nodes: Nodes, monkeypatch, exact: bool) -> None:
    monkeypatch.setattr(shared_clients, "_clients", {})  # An earlier default client has another test's URL.
    monkeypatch.setattr(http_transport, "DEFAULT_URL", nodes.start("--no-encoder", "--no-mdns").url)
    model = tiny("llava")
    inputs = model_inputs(model, [SyntheticImage(1)])
    edgecache.cached(model, exact=exact)
    with torch.no_grad(), layer_calls(model.model.vision_tower) as runs:
        first = model(**inputs).logits
        settled()
        second = model(**inputs).logits
    assert len(runs) == 1
    assert torch.equal(first, second) == exact
    assert torch.allclose(first, second, atol=0.5)


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("family", "runtime"), [("smolvlm", "torch"), ("smolvlm", "native"), ("siglip", "torch"), ("timm", "torch")]
)
def test_real_model_runs_no_vision_tower_on_a_second_node(nodes: Nodes, family: str, runtime: str) -> None:
    if family == "timm":
        pytest.importorskip("timm")
    reports = []
    for node in nodes.start_cluster(2, "--no-encoder", "--memory", "64MiB"):
        command = [sys.executable, "-m", "tests.system.real_models", family, node.url, runtime]
        run = subprocess.run(command, capture_output=True, text=True, check=False)
        assert run.returncode == 0, run.stderr
        assert "not on the native runtime" not in run.stderr
        reports.append(json.loads(run.stdout))
    first, second = reports
    assert first["tower_runs"] > 0
    assert second == {"tower_runs": 0, "logits": first["logits"], "bypasses": {}}


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_architecture_sweep_gives_identical_logits(nodes: Nodes) -> None:
    from benchmarks.cached.architectures import ARCHITECTURES, PER_CALL, PER_IMAGE, WRONG, sweep

    outcomes = sweep(list(ARCHITECTURES), nodes.start("--no-encoder", "--no-mdns", "--memory", "256MiB").url)
    assert not outcomes[WRONG]
    assert len(outcomes[PER_IMAGE] + outcomes[PER_CALL]) >= 69
