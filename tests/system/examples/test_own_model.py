"""examples/own_model.py on two real nodes."""

import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import transformers
from edgecache.integrations import shared_clients

from tests.integrations.fake_client import settled

ROOT = Path(__file__).parents[3]
PHOTOS = ["docs/photos/coffee.jpg", "docs/photos/rocket.jpg"]


def run_example(node, model):
    result = subprocess.run(
        [sys.executable, "examples/own_model.py", "--model", model, *PHOTOS],
        cwd=ROOT, env=os.environ | {"EDGECACHE_URL": node.url}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stderr
    return result.stdout.splitlines()


def run_example_here(node, model, monkeypatch, capsys):
    """Run the example in this process, which saves the seconds that another would take to import transformers."""
    with monkeypatch.context() as patch:
        patch.chdir(ROOT)
        patch.setenv("EDGECACHE_URL", node.url)
        patch.setattr(sys, "argv", ["own_model.py", "--model", str(model), *PHOTOS])
        patch.setattr(shared_clients, "_clients", {})
        runpy.run_path("examples/own_model.py", run_name="__main__")
        settled()
    return capsys.readouterr().out.splitlines()


@pytest.mark.timeout(300)  # Importing transformers is slow on a busy machine.
def test_second_device_gets_the_embeddings_without_the_model(nodes, tmp_path, monkeypatch, capsys):
    model = tmp_path / "model"
    config = transformers.Dinov2Config(hidden_size=16, num_hidden_layers=1, num_attention_heads=2, image_size=28)
    transformers.Dinov2Model(config).save_pretrained(model)
    transformers.BitImageProcessorPil(size={"shortest_edge": 28}, crop_size=28).save_pretrained(model)
    first = nodes.start("--no-mdns", "--no-encoder")
    second = nodes.start("--no-mdns", "--no-encoder", "--seed", first.peer)
    first.until_members(2)
    second.until_members(2)

    *embeddings, summary = run_example_here(first, model, monkeypatch, capsys)
    assert summary == "0 hits, 2 misses"
    assert len({line.partition(": 16 values")[2] for line in embeddings}) == 2

    (model / "model.safetensors").unlink()
    assert run_example(second, model) == [*embeddings, "2 hits, 0 misses"]
