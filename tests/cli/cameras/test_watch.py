"""Tests for `edgecache watch`."""

from __future__ import annotations

import json
import signal
import subprocess
import time
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
import pytest
from edgecache.cli.cameras.watch import JsonLinesWriter

from benchmarks.support.scenes import expose
from tests import forks
from tests.client.video.films import CORRIDOR, film
from tests.client.video.web_camera import REFUSING

if TYPE_CHECKING:
    from tests.cluster import LocalNode
    from tests.fixtures import Run, Serve

pytest.importorskip("av", reason="films need PyAV")


@pytest.mark.slow
async def test_video_produces_json_lines(run: Run, tmp_path: Path) -> None:
    path, out = film(tmp_path / "corridor.mp4", [CORRIDOR] * 40), tmp_path / "frames.jsonl"
    status, printed, errors = await run("watch", path, "--fps", 10, "--promise", ".99", "--name", "door", "--out", out)
    assert (status, errors) == (0, "")
    assert printed.startswith("40 frames: ")
    lines = [json.loads(line) for line in out.read_text().splitlines()]
    assert [line["time"] for line in lines] == [number / 10 for number in range(40)]
    encoded = {line["digest"] for line in lines if line["how"] == "encoded"}
    reused = [line for line in lines if line["how"] == "reused"]
    assert len(reused) > 20
    assert {line["from"] for line in reused} <= encoded
    assert all("from" not in line for line in lines if line["how"] != "reused")
    status, printed, errors = await run("watch", path, "--out", "-", "--plot", tmp_path / "plot.png")
    assert (tmp_path / "plot.png").read_bytes().startswith(b"\x89PNG")
    assert len(printed.splitlines()) == 20
    assert "20 frames: " in errors


@pytest.mark.slow
async def test_noise_that_prevents_reuse_is_reported_once(run: Run, tmp_path: Path) -> None:
    frames = expose(CORRIDOR, 40, np.random.default_rng(1))
    path = film(tmp_path / "noisy.mkv", frames, codec="ffv1", pixels="bgr0")
    _, printed, errors = await run("watch", path, "--fps", 10, "--promise", 0.99)
    assert printed.startswith("40 frames: 0 reused")
    assert errors.count("noise alone takes their features below the promise of 0.99. A lower --promise") == 1
    assert (await run("watch", path, "--fps", 10, "--promise", 1))[2] == ""


@pytest.mark.parametrize(
    ("arguments", "status", "error"),
    [
        (["missing.mp4"], 2, "missing.mp4: No such file or directory"),
        ([__file__], 1, f"{__file__}: not a video or an image"),
        pytest.param([f"rtsp://admin:hunter2@{REFUSING}/"], 1, f"rtsp://{REFUSING}: Connection refused", id="refused"),
        (["ftp://camera"], 2, "source 'ftp'://…: expected a video file, a directory, "),
        ([__file__, "--fps", "0"], 2, "fps 0.0: expected a frame rate above 0 and at most 1000"),
        ([__file__, "--promise", "99"], 2, "promise 99.0: expected a cosine above 0, at most 1"),
        ([__file__, "--tls-verify", "/missing.pem"], 2, "tls_verify '/missing.pem': expected true, false or an "),
        ([__file__, "--out", "/missing/out"], 2, "/missing/out: No such file or directory"),
        ([__file__, "--plot", "/missing/plot.png"], 2, "/missing/plot.png: No such file or directory"),
    ],
)
async def test_bad_input_is_reported_in_one_line(run: Run, arguments: list[str], status: int, error: str) -> None:
    exit_status, printed, errors = await run("watch", *arguments)
    assert (exit_status, printed, errors.count("\n")) == (status, "", 1)
    assert errors.startswith(f"edgecache: {error}")


@pytest.mark.slow
async def test_ctrl_c_prints_a_summary_and_keeps_the_output(node: LocalNode, serve: Serve, tmp_path: Path) -> None:
    import asyncio

    url, out = str((await serve(node)).make_url("/")).rstrip("/"), tmp_path / "frames.jsonl"
    film(tmp_path / "1.mkv", [CORRIDOR] * 3)
    (tmp_path / "shots").mkdir()
    from PIL import Image

    Image.fromarray(CORRIDOR).save(tmp_path / "shots" / "1.png")

    def scenario() -> tuple[int, str]:
        command = ["-m", "edgecache.cli.main", "--url", url, "watch", str(tmp_path / "shots"), "--out", str(out)]
        with forks.EDGECACHE.start(command, stderr=subprocess.PIPE) as watch:
            while not (out.exists() and out.read_text()):
                time.sleep(0.05)
            watch.send_signal(signal.SIGINT)
            _, errors = watch.communicate(timeout=20)
            return watch.returncode, errors.decode()

    status, errors = await asyncio.to_thread(scenario)
    assert status == 130
    assert errors.startswith("edgecache: interrupted: 1 frame: ")
    assert errors.count("\n") == 1
    assert json.loads(out.read_text())["file"] == str(tmp_path / "shots" / "1.png")


def test_output_is_appended_to_earlier_runs(tmp_path: Path) -> None:
    path = tmp_path / "frames.jsonl"
    path.write_text('{"time": 1}\n{"ti')  # a power cut
    for number in (2, 3):
        lines = JsonLinesWriter(str(path))
        lines.write({"time": number})
        lines.close()
    assert path.read_text() == '{"time": 1}\n{"ti\n{"time": 2}\n{"time": 3}\n'


def test_full_disk_leaves_no_partial_line(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lines = JsonLinesWriter(str(tmp_path / "frames.jsonl"))
    lines.write({"time": 1})

    class Full:
        """A file that runs out of space halfway through a write."""

        def __init__(self, file: object) -> None:
            self.file, self.is_full = file, False

        def write(self, data: bytes) -> int:
            if self.is_full:
                raise OSError(28, "No space left on device")
            self.is_full = True
            return self.file.write(data[:5])  # type: ignore[attr-defined]

        def __getattr__(self, name: str) -> object:
            return getattr(self.file, name)

    monkeypatch.setattr(lines, "_file", Full(lines._file))
    with pytest.raises(OSError, match=r"No space left on device: '.*frames.jsonl'"):
        lines.write({"time": 2})
    assert (tmp_path / "frames.jsonl").read_text() == '{"time": 1}\n'
