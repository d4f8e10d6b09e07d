"""Real nodes with the presets and their Hub weights, in processes that cannot import torch."""

import base64
import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from edgecache.encoder.load import load

from tests.system.nodes import NODE, edgecache, photo, until

PHOTOS = Path(__file__).parents[2] / "docs/photos"


@pytest.fixture(autouse=True)
def _hide_torch(tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules.update(torch=None, transformers=None)")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)


def start_pair(nodes, preset):
    load(preset)  # Download outside any request's timeout.
    first = nodes.start("--no-mdns", "--encoder", preset)
    second = nodes.start("--no-mdns", "--no-encoder", "--seed", first.peer)
    second.until_members(2)
    return first, second


def embed(node, model, *inputs):
    values = [
        value if isinstance(value, str) else f"data:;base64,{base64.b64encode(value).decode()}" for value in inputs
    ]
    body = json.dumps({"model": model, "input": values}).encode()
    response = node.request("POST", "/v1/embeddings", body, content_type="application/json")
    assert response.status == 200, response.body
    return np.array([item["embedding"] for item in response.json()["data"]])


def test_nodes_share_dinov2_features_even_if_a_download_fails(dinov2_small, nodes, tmp_path):
    first, second = start_pair(nodes, "dinov2-small")
    image = (PHOTOS / "coffee.jpg").read_bytes()
    features = first.request("POST", "/v1/features", image).array()
    assert features.shape == (257, 384)
    assert "encoder   dinov2-small@1, native" in edgecache("status", url=first.url).stdout
    assert embed(second, "dinov2-small", image)[0] == pytest.approx(features[0] / np.linalg.norm(features[0]), abs=1e-6)

    no_weights = {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(tmp_path / "empty")}
    flags = ("--no-mdns", "--encoder", "dinov2-small", "--delegate", "never", "--seed", first.peer)
    offline = nodes.start(*flags, environment=no_weights)
    offline.until_members(3)
    miss = offline.request("POST", "/v1/features", photo(1))
    assert (miss.status, b"cannot download" in miss.body) == (503, True)
    until(lambda: b"degraded: encoder dinov2-small" in offline.get("/readyz").body, "a degraded encoder")
    assert np.array_equal(offline.request("POST", "/v1/features", image).array(), features)
    assert first.get("/v1/stats").json()["encodes"] == 1


def test_unavailable_device_stops_the_node(tmp_path):
    flags = ("--no-mdns", "--listen", "127.0.0.1:0", "--data-dir", tmp_path / "data", "--encoder", "edgecache/tiny")
    result = subprocess.run([sys.executable, "-c", NODE, *flags, "--device", "cuda"], capture_output=True, timeout=60)
    assert (result.returncode, b"--device cuda is not available" in result.stderr) == (1, True)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_siglip_finds_photographs_by_text(nodes):
    first, second = start_pair(nodes, "siglip-base")
    captions = {"coffee.jpg": "a cup of coffee", "chelsea.png": "a cat", "rocket.jpg": "a rocket on a launch pad"}
    images = embed(first, "siglip-base", *((PHOTOS / name).read_bytes() for name in captions))
    texts = embed(second, "siglip-base", *captions.values())
    assert (texts @ images.T).argmax(axis=1).tolist() == [0, 1, 2]
