"""End-to-end tests with real processes: mDNS on loopback, HTTP, the real encoder and kill -9."""

from __future__ import annotations

import time
from hashlib import sha256
from pathlib import Path

import numpy as np
import pytest

from tests import forks
from tests.system.nodes import TINY, Nodes, edgecache, photo, until

PHOTOS = [photo(number) for number in range(6)]


def path_of(image: bytes) -> str:
    return f"/v1/features/{sha256(image).hexdigest()}"


@pytest.mark.smoke
def test_features_are_shared_and_survive_killing_their_node(nodes: Nodes) -> None:
    nodes.workers = forks.TORCH
    first, *others = nodes.start_cluster(3, *TINY)
    responses = [first.request("POST", "/v1/features", image) for image in PHOTOS]
    assert [response.status for response in responses] == [200] * len(PHOTOS)
    assert {response.headers["edgecache-source"] for response in responses} == {"encoder"}
    assert {response.array().shape for response in responses} == {(64, 192)}

    for node in others:
        for image, response in zip(PHOTOS, responses, strict=True):
            found = node.get(path_of(image))
            assert found.status == 200
            assert found.headers["edgecache-source"] in ("memory", "peer")
            assert found.body == response.body

    def get_members():
        return others[0].get("/v1/members").json()["members"]

    # Nodes cache their peers' counters for a second, and learn inference times in the background.
    until(lambda: all(member["requests"] >= len(PHOTOS) for member in get_members()), "all requests counted")
    until(lambda: all(member["saved_ms"] or member["encodes"] for member in get_members()), "time saved")
    members = get_members()
    assert [member["encoder"] for member in members] == ["edgecache/tiny@1"] * 3
    assert sorted(member["encodes"] for member in members) == [0, 0, len(PHOTOS)]

    more_photos = [photo(number) for number in range(100, 106)]
    acknowledged = [first.request("POST", "/v1/features", image) for image in more_photos]
    first.kill()
    for node in others:
        for image, response in zip(more_photos, acknowledged, strict=True):
            started_at = time.monotonic()
            assert node.get(path_of(image)).body == response.body
            assert time.monotonic() - started_at < 1.0


def test_node_without_torch_shares_user_features(nodes: Nodes, tmp_path: Path) -> None:
    # Imitate an installation without extras, in which these imports fail.
    shim = tmp_path / "shim"
    shim.mkdir()
    (shim / "sitecustomize.py").write_text(
        "import sys\nfor name in ('torch', 'PIL', 'transformers'):\n    sys.modules[name] = None\n"
    )
    bare = {"PYTHONPATH": str(shim)}
    first = nodes.start("--no-encoder", environment=bare)
    # Even without the flag, the node detects that Pillow is missing and reports it.
    second = nodes.start(environment=bare)
    first.until_members(2)
    array = np.random.default_rng(1).standard_normal((5, 16), dtype=np.float32)
    npy = tmp_path / "mine.npy"
    np.save(npy, array)
    stored = first.request("PUT", path_of(PHOTOS[0]) + "?encoder=mine&version=7", npy.read_bytes())
    assert stored.status == 201, stored.body
    found = second.get(path_of(PHOTOS[0]) + "?encoder=mine&version=7")
    assert found.status == 200
    assert found.headers["edgecache-encoder"] == "mine@7"
    assert float(found.headers["edgecache-fidelity"]) > 0.999
    np.testing.assert_allclose(found.array(), array, atol=0.02)
    assert second.request("POST", "/v1/features", PHOTOS[1]).status in (404, 503)
    assert "not installed" in second.log.read_text()


def test_sigterm_hands_off_entries_and_exits_with_0(nodes: Nodes) -> None:
    nodes.workers = forks.TORCH
    first, second = nodes.start_cluster(2, *TINY, "--replicas", "1")
    responses = [first.request("POST", "/v1/features", image) for image in PHOTOS]
    assert first.terminate() == 0
    for image, response in zip(PHOTOS, responses, strict=True):
        found = second.get(path_of(image))
        assert (found.status, found.headers["edgecache-source"]) == (200, "memory")
        assert found.body == response.body
    states = {member["state"] for member in second.get("/v1/cluster").json()["members"]}
    assert states == {"alive", "left"}


def test_cli_shares_features_across_nodes(nodes: Nodes, tmp_path: Path) -> None:
    nodes.workers = forks.TORCH
    first, second = nodes.start_cluster(2, *TINY)
    file = tmp_path / "photo.jpg"
    file.write_bytes(PHOTOS[0])
    digest = sha256(PHOTOS[0]).hexdigest()
    put = edgecache("put", str(file), url=first.url)
    assert put.returncode == 0, put.stderr
    assert digest in put.stdout
    saved = tmp_path / "features.npy"
    assert edgecache("get", digest, "-o", str(saved), url=second.url).returncode == 0
    assert np.load(saved).shape == (64, 192)
    assert edgecache("has", digest, url=second.url).returncode == 0
    for command in ("status", "peers"):
        result = edgecache(command, url=first.url)
        assert result.returncode == 0
    assert "n2" in edgecache("peers", url=first.url).stdout
    assert edgecache("rm", digest, url=second.url).returncode == 0
    assert edgecache("has", digest, url=first.url).returncode == 1
    assert edgecache("get", digest, url=first.url).returncode == 1
    first.kill()
    second.kill()
    no_node = edgecache("get", digest, url=first.url)
    assert no_node.returncode == 3
    assert len(no_node.stderr.splitlines()) == 1
