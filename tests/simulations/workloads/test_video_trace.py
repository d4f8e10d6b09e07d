"""Recording video traces and replaying their frame reuse decisions."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from edgecache import Client
from edgecache.client.video.frame_reuse.distance import SIDE, Thumbnail
from edgecache.client.video.frame_reuse.policy import AdaptiveThreshold, ReusePolicy
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations import cli
from edgecache.simulations.workloads import recording, video_trace
from edgecache.simulations.workloads.recording import Recorder

from tests.client.video.films import CORRIDOR, STREET, film


def test_replay_matches_decisions_on_real_frames() -> None:
    """An object enters and leaves the scene, and the features change when it is large enough."""
    rng = np.random.default_rng(1)
    scene, tokens = rng.integers(0, 40, (1, SIDE, SIDE), np.uint8), rng.standard_normal((16, 8)).astype(np.float32)
    rule: ReusePolicy[int] = ReusePolicy()
    recorder, served = Recorder(), []
    for number in range(150):
        size = max(0.0, np.sin(number / 20) * 0.6)
        pixels = scene + rng.integers(0, 3, scene.shape, np.uint8)
        pixels[:, 32:64, 32:64] += 60 * round(5 * size)
        features = tokens + (size > 0.1) * np.roll(tokens, 1, 0) + rng.normal(0, 0.01, tokens.shape).astype(np.float32)
        thumbnail = Thumbnail(pixels, "360p")
        recorder.add(thumbnail, features)
        decision = rule.decide(thumbnail)
        if decision.reused is None:
            rule.learn(decision, features, number)
        served.append(number if decision.reused is None else decision.reused)
    limit, numbers = AdaptiveThreshold(), np.arange(150)
    is_encoded = recorder.build_trace(5).replay(range(150), limit) == numbers
    assert 0.05 < is_encoded.mean() < 0.5
    assert np.mean(is_encoded == (served == numbers)) > 0.98  # distances are rounded
    assert limit.stats.broken == rule.stats.broken


def encode(image: Any) -> Any:
    """Return features that depend only on the scene."""
    return np.asarray(image)[10::20, 10::20, :].reshape(6, -1).astype(np.float32) - 127


async def test_a_camera_is_recorded_and_simulated(tmp_path: Path) -> None:
    pytest.importorskip("av", reason="videos need PyAV")
    source = film(tmp_path / "corridor.mp4", [CORRIDOR] * 100 + [STREET] * 100)
    async with Client("http://127.0.0.1:1", encode=encode, encoder="mine", version="1") as cache:
        trace, _ = await recording.record(cache, str(source), 5, 60)
        begin, _ = await recording.record(cache, str(source), 5, 4)
    assert (len(trace), trace.fps) == (100, pytest.approx(5))
    assert (len(begin), begin.fps) == (21, pytest.approx(5))
    served = np.array(trace.replay(range(100), AdaptiveThreshold()))
    assert 0.8 < np.mean(served != np.arange(100)) < 1
    assert served[49] < served[50] == 50  # the street has features of its own
    trace.write(tmp_path / "corridor.npz")
    read = video_trace.read(tmp_path / "corridor.npz")
    assert (read.distances == trace.distances).all()
    assert (read.lost == trace.lost).all()


def test_invalid_video_trace_is_rejected(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "text.npz").write_text("a film")
    np.savez(tmp_path / "other.npz", fps=5, distances=np.zeros((3, 2), np.uint8), lost=np.zeros((2, 2), np.uint8))
    for name in ("text.npz", "other.npz"):
        with pytest.raises(InvalidValue, match=f"{name}: not a video trace. Create one with `edgecache-sim record`."):
            video_trace.read(tmp_path / name)
    with pytest.raises(InvalidValue, match=r"none\.npz: No such file or directory"):
        video_trace.read(tmp_path / "none.npz")
    assert cli.main(["record", "camera.mp4", "--out", "camera.mp4"]) == 2
    assert capsys.readouterr().err == "edgecache-sim: camera.mp4: a video trace must end in .npz\n"
    assert cli.main(["record", str(tmp_path), "--out", "camera.npz"]) == 2
    assert "a folder has no frame rate; expected a video file or a camera" in capsys.readouterr().err
    assert cli.main(["record", "camera.mp4", "--out", "camera.npz", "--minutes", "nan"]) == 2
    assert "--minutes nan: expected more than 0 and at most 1440" in capsys.readouterr().err
