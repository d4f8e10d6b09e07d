"""Durability of a real node's disk tier across kill -9 and restarts."""

from __future__ import annotations

import hashlib
import io
import shutil
from pathlib import Path

import numpy as np

from .nodes import Nodes, RunningNode, until

FLAGS = ("--no-encoder", "--no-mdns", "--disk", "64MiB")


def npy(seed: int) -> bytes:
    file = io.BytesIO()
    np.save(file, np.random.default_rng(seed).standard_normal((16, 384), np.float32))
    return file.getvalue()


def url(number: int) -> str:
    return f"/v1/features/{hashlib.sha256(b'%d' % number).hexdigest()}?encoder=mine&version=1"


def put(node: RunningNode, number: int, *, durable: bool) -> int:
    return node.request("PUT", url(number) + ("&durable=true" if durable else ""), npy(number)).status


def test_durable_put_survives_kill_9(nodes: Nodes, tmp_path: Path) -> None:
    flags = (*FLAGS, "--data-dir", str(tmp_path / "kept"))
    node = nodes.start(*flags)
    for number in range(20):
        assert put(node, number, durable=True) == 201
    before = [node.get(url(number)).body for number in range(20)]
    node.kill()
    restarted = nodes.start(*flags)
    after = [restarted.get(url(number)) for number in range(20)]
    assert [response.body for response in after] == before
    assert {response.headers["edgecache-source"] for response in after} <= {"disk", "memory"}
    assert restarted.get("/readyz").json()["parts"]["disk"] == "ok"
    assert restarted.get("/v1/stats").json()["tiers"]["disk"]["items"] == 20
    assert 'edgecache_tier_evictions_total{tier="disk"}' in restarted.get("/metrics").body.decode()


def test_invalidation_survives_a_full_restart(nodes: Nodes, tmp_path: Path) -> None:
    flags = (*FLAGS, "--data-dir", str(tmp_path / "kept"))
    node = nodes.start(*flags)
    assert put(node, 1, durable=True) == 201
    current = url(1).replace("version=1", "version=2")
    assert node.request("PUT", current + "&durable=true", npy(2)).status == 201
    response = node.request("POST", "/v1/invalidations", b'{"encoder": "mine", "version": "2"}')
    assert response.status == 200
    node.kill()
    restarted = nodes.start(*flags)
    until(lambda: restarted.get("/v1/stats").json()["tiers"]["disk"]["items"] == 1, "one entry on disk")
    assert restarted.get(url(1)).status == 409, "another version is current"
    assert restarted.get(current).status == 200


def test_durable_put_without_a_disk_is_refused(nodes: Nodes) -> None:
    node = nodes.start("--no-encoder", "--no-mdns")
    assert put(node, 1, durable=True) == 507
    assert put(node, 1, durable=False) == 201
    assert node.get("/readyz").json()["parts"]["disk"] == "none"


def test_unusable_data_directory_is_reported(nodes: Nodes) -> None:
    node = nodes.start(*FLAGS, "--data-dir", "/proc/nowhere")
    assert put(node, 1, durable=False) == 201
    ready = node.get("/readyz")
    assert (ready.status, ready.json()["status"]) == (200, "degraded")
    assert ready.json()["parts"]["disk"] == "degraded: no data directory can be written"
    assert "WARNING identity: degraded: no data directory" in node.log.read_text()


def test_symlinked_disk_directory_is_not_followed(nodes: Nodes, tmp_path: Path) -> None:
    data_dir, outside = tmp_path / "kept", tmp_path / "outside"
    data_dir.mkdir()
    outside.mkdir()
    (data_dir / "features").symlink_to(outside)
    node = nodes.start(*FLAGS, "--data-dir", str(data_dir))
    assert put(node, 1, durable=True) == 507
    assert put(node, 1, durable=False) == 201
    assert "cannot be opened" in node.get("/readyz").json()["parts"]["disk"]
    assert list(outside.iterdir()) == []


def test_deletes_reach_a_tier_that_is_switched_off(nodes: Nodes, tmp_path: Path) -> None:
    flags = ("--no-encoder", "--no-mdns", "--data-dir", str(tmp_path / "kept"))
    node = nodes.start(*flags, "--disk", "64MiB")
    assert [put(node, number, durable=True) for number in (1, 2)] == [201, 201]
    node.kill()
    node = nodes.start(*flags, "--disk", "0")
    assert node.get(url(1)).status == 404
    assert "switched off" in node.get("/readyz").json()["parts"]["disk"]
    assert node.request("DELETE", url(1) + "&durable=true").status == 204
    node.kill()
    shutil.rmtree(tmp_path / "kept" / "writes")  # No tombstone hides the entry.
    node = nodes.start(*flags, "--disk", "64MiB")
    assert [node.get(url(number)).status for number in (1, 2)] == [404, 200]
