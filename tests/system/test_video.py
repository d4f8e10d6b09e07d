"""Two cameras watch one corridor through real nodes, and the second does not encode what the first has seen."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from tests import forks
from tests.client.video.films import CORRIDOR, STREET, film
from tests.system.nodes import TINY, Nodes, RunningNode, edgecache

pytest.importorskip("av", reason="videos need PyAV")

SCENES = [np.roll(scene, shift, 1) for scene in (CORRIDOR, STREET) for shift in range(0, 160, 40)]


def record_video(path: Path, seed: int) -> Path:
    """Record eight one-second scenes with per-camera noise, so that no two videos share a frame."""
    noise = np.random.default_rng(seed)
    frames = [scene + noise.integers(-2, 3, scene.shape) for scene in SCENES for _ in range(5)]
    return film(path, [np.clip(frame, 0, 255).astype(np.uint8) for frame in frames], 5, codec="ffv1", pixels="bgr0")


def encodes(*nodes: RunningNode) -> int:
    """Return the number of images that the nodes have encoded."""
    return sum(node.get("/v1/stats").json()["encodes"] for node in nodes)


def test_second_camera_reuses_the_first_cameras_frames(nodes: Nodes, tmp_path: Path) -> None:
    nodes.workers = forks.TORCH
    flags = *TINY, "--no-mdns", "--peer-listen", "127.0.0.1:0"
    first_node = nodes.start(*flags)
    second_node = nodes.start(*flags, "--seed", first_node.peer)
    first_node.until_members(2)
    counts = [0]
    for number, node in enumerate((first_node, second_node)):
        path = record_video(tmp_path / f"{number}.mkv", number)
        node.until_loaded()
        watched = edgecache("watch", str(path), "--name", "corridor", "--promise", ".95", url=node.url)
        assert (watched.returncode, watched.stderr.count("\n")) == (0, 1), watched.stderr
        assert "sees only the center 75% of this 160 × 120 frame. Use --whole-frame" in watched.stderr
        assert watched.stdout.startswith("40 frames: ")
        counts.append(encodes(first_node, second_node))
    first, second = np.diff(counts)
    assert first >= len(SCENES)
    assert second <= 4
