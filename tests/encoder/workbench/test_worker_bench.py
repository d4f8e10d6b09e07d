"""`edgecache-encoder bench` for the encoders that only a worker can time."""

import json
import sys
from pathlib import Path

import pytest
from edgecache.common.extras import install_command
from edgecache.encoder.workbench.cli import main

from tests import forks

pytestmark = pytest.mark.soak

ENCODER = """
import os, time, numpy
from edgecache import EncoderIdentity, UnsupportedImage

class Picky:
    identity = EncoderIdentity.declared("picky", "1")
    shape = (4, 8)
    runtime = f"{os.environ.get('OMP_NUM_THREADS')} threads"

    def encode_batch(self, files):
        if files != [b"good"]:
            return [UnsupportedImage("not good")]
        time.sleep(0.005)
        return [numpy.ones((4, 8), "f4")]

class Misshapen(Picky):
    shape = (2, 8)
"""


@pytest.fixture
def bench(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "executable", forks.EDGECACHE.python)
    monkeypatch.syspath_prepend(tmp_path)
    Path("picky.py").write_text(ENCODER)
    Path("photos").mkdir()
    for name in ("good", "bad", "worse"):
        Path(f"photos/{name}.png").write_text(name)
    return lambda flags: main(["bench", "--encoder", "module:picky:Picky", "--count", "6", *flags.split()])


def test_only_accepted_images_are_timed_with_the_requested_threads(bench, capsys):
    assert bench("--images photos --threads 3 --json out.json") == 0
    result = json.loads(Path("out.json").read_text())
    assert (result["runtime"], result["images"]) == ("3 threads", 2)
    assert result["encode_ms"] >= 5
    output, errors = capsys.readouterr()
    assert f"--encode-ms {result['encode_ms']:.0f} --model 256B " in output
    assert "No optimizations were tried" in errors


def test_timing_does_not_need_the_tune_extra(bench, monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "edgecache.encoder.workbench.export_command", None)
    assert bench("--images photos") == 0
    output, errors = capsys.readouterr()
    assert "--encode-ms" in output
    assert install_command("tune") in errors


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("", "pass your own images with --images"),
        ("--batch 2", "do not apply"),
        ("--images photos --batch 2", "cannot be tuned"),
        ("--images photos --encoder module:picky:Misshapen", "expected (2, 8)"),
        ("--encoder module:picky:Missing", "no attribute 'Missing'"),
    ],
)
def test_failure_prints_no_time(bench, flags, message, capsys):
    assert bench(flags) == 1
    output, errors = capsys.readouterr()
    assert not output
    assert message in errors.splitlines()[-1]
