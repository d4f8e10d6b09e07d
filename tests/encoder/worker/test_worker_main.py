"""Tests for the worker process's protocol and lifetime."""

from __future__ import annotations

import platform
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest
from edgecache.compat import python_command
from edgecache.encoder.worker import wire

ENCODER = """
import numpy as np, time
from edgecache.protocol.keys import EncoderIdentity

class Encoder:
    identity, shape = EncoderIdentity.declared("plain", "1"), (1, 1)

    def encode_batch(self, images):
        print("noise on standard output")
        if images == [b"sleep"]:
            time.sleep(60)
        return [np.full(self.shape, len(image), np.float32) for image in images]
"""


@pytest.fixture(autouse=True)
def _module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "plain.py").write_text(ENCODER)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))


def start_worker(spec: str) -> subprocess.Popen[bytes]:
    command = [sys.executable, "-m", "edgecache.encoder.worker.worker_main", spec]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)


def test_worker_sends_ready_responds_and_exits_on_eof() -> None:
    with start_worker("module:plain:Encoder") as process:
        assert process.stdin is not None
        assert process.stdout is not None
        ready, _ = wire.read(process.stdout) or (None, b"")  # type: ignore[arg-type]
        assert isinstance(ready, wire.Ready)
        assert (ready.name, ready.tokens, ready.dim) == ("plain", 1, 1)
        wire.write(process.stdin, wire.Encode([3, 2]), [b"abc", b"de"])  # type: ignore[arg-type]
        response = wire.read(process.stdout)  # type: ignore[arg-type]
        assert response == (wire.Encoded([None, None]), b"\0\0\x40\x40" + b"\0\0\0\x40")
        process.stdin.close()
        assert process.wait(10) == 0


def test_module_loads_from_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("PYTHONPATH")
    monkeypatch.chdir(tmp_path)
    command = [*python_command("-m", "edgecache.encoder.worker.worker_main"), "module:plain:Encoder"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        ready, _ = wire.read(process.stdout) or (None, b"")  # type: ignore[arg-type]
        assert isinstance(ready, wire.Ready)
        process.communicate()


def test_invalid_model_file_prints_no_traceback(tmp_path: Path) -> None:
    (tmp_path / "text.onnx").write_text("no model")
    command = [sys.executable, "-m", "edgecache.encoder.worker.worker_main", f"onnx:{tmp_path / 'text.onnx'}"]
    result = subprocess.run(command, capture_output=True, check=False, stdin=subprocess.DEVNULL)
    assert (result.returncode, result.stderr) == (1, b"")
    assert b"not a self-contained ONNX model" in result.stdout


def test_startup_failure_is_reported() -> None:
    with start_worker("module:plain:missing") as process:
        assert process.stdout is not None
        failed, _ = wire.read(process.stdout) or (None, b"")  # type: ignore[arg-type]
        assert failed == wire.Failed("module 'plain' has no attribute 'missing'", is_final=True)
        assert process.wait(10) == 1


@pytest.mark.skipif(sys.platform != "linux", reason="oom_score_adj is specific to Linux")
def test_oom_killer_prefers_worker() -> None:
    with start_worker("module:plain:Encoder") as process:
        assert process.stdout is not None
        wire.read(process.stdout)  # type: ignore[arg-type]
        parent_score, worker_score = (
            int(Path(f"/proc/{process_id}/oom_score_adj").read_text()) for process_id in ("self", process.pid)
        )
        assert worker_score == min(1000, parent_score + 500)
        process.communicate()


@pytest.mark.skipif(sys.platform != "linux", reason="PR_SET_PDEATHSIG is Linux's")
def test_busy_worker_exits_when_parent_is_killed(tmp_path: Path) -> None:
    pid_file = tmp_path / "pid"
    parent = subprocess.Popen(
        [
            sys.executable,
            "-c",
            "import pathlib, subprocess, sys; from edgecache.encoder.worker import wire;"
            "command = [sys.executable, '-m', 'edgecache.encoder.worker.worker_main', 'module:plain:Encoder'];"
            "worker = subprocess.Popen(command, stdin=-1, stdout=-1);"
            "wire.read(worker.stdout); wire.write(worker.stdin, wire.Encode([5]), [b'sleep']);"
            f"pathlib.Path({str(pid_file)!r}).write_text(str(worker.pid)); worker.wait()",
        ]
    )
    while not (pid_file.exists() and pid_file.read_text()):
        time.sleep(0.01)
    pid = int(pid_file.read_text())
    parent.kill()
    parent.wait()
    for _ in range(500):
        stat = Path(f"/proc/{pid}/stat")
        if not stat.exists() or stat.read_text().rsplit(")", 1)[1].split()[0] == "Z":
            return
        time.sleep(0.01)
    pytest.fail(f"worker {pid} outlived its parent by 5 s")


HOARDER = """
import plain
from edgecache.encoder.worker import idle_trimmer

idle_trimmer.IDLE_S = 0.5  # On a busy machine, a shorter wait ends before the response is sent and its file is freed.

class Serial(plain.Encoder):
    def encode_batch(self, images):
        self.pins = [b"x" * 50_000 for _ in range(1000)][::100]  # These keep the heap from shrinking by itself.
        return super().encode_batch(images)

class Parallel(Serial):
    is_thread_safe = True
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc's heap can be trimmed")
@pytest.mark.parametrize("encoder", ["Serial", "Parallel"])
def test_idle_worker_releases_its_pixels_and_its_last_file(tmp_path, encoder):
    (tmp_path / "hoarder.py").write_text(HOARDER)
    with start_worker(f"module:hoarder:{encoder}") as process:
        wire.read(process.stdout)
        memory_info = psutil.Process(process.pid).memory_info
        limit_bytes, deadline = memory_info().rss + 10_000_000, time.monotonic() + 10
        for _ in range(2):
            wire.write(process.stdin, wire.Encode([20_000_000]), [bytes(20_000_000)])
            assert isinstance(wire.read(process.stdout)[0], wire.Encoded)
            while memory_info().rss > limit_bytes:
                assert time.monotonic() < deadline
                time.sleep(0.01)
