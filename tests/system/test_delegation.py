"""A node without an encoder delegates images to a peer from its first second."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np

from tests.system import versioned
from tests.system.nodes import Nodes, edgecache, photo

ROOT = Path(__file__).parents[2]  # where the workers find the encoder
PHOTOS = 10


def test_node_without_an_encoder_delegates_images(nodes: Nodes, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(ROOT)
    environment = {versioned.VARIABLE: "1"}
    strong = nodes.start("--name", "strong", "--encoder", versioned.SPEC, environment=environment)
    weak = nodes.start("--name", "weak", "--no-encoder")
    images = {str(tmp_path / f"{number}.jpg"): photo(number) for number in range(PHOTOS)}
    for path, image in images.items():
        Path(path).write_bytes(image)
    result = edgecache("put", "--json", *images, url=weak.url)
    assert result.returncode == 0, result.stderr
    assert [(item["source"], item["node"]) for item in json.loads(result.stdout)] == [("encoder", "strong")] * PHOTOS
    response = weak.request("POST", "/v1/features", images[str(tmp_path / "0.jpg")])
    assert np.abs(response.array() - versioned.features(photo(0), "1")).max() < 2  # INT8: a step of 256/127
    assert weak.get("/v1/stats").json()["delegated_out"] == PHOTOS
    assert strong.get("/v1/stats").json()["delegated_in"] == PHOTOS
