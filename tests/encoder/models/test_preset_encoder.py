"""Tests for pooling and benchmarking a preset, with a small model in its place."""

import itertools
import json
import subprocess
import sys
from dataclasses import replace

import numpy as np
import pytest
from edgecache.encoder.load import load
from edgecache.encoder.models import preset_encoder
from edgecache.encoder.presets import PRESETS
from edgecache.encoder.workbench import preset_bench
from edgecache.encoder.workbench.cli import main

from tests.spies import isolate

from .helpers import photograph, saved


@pytest.fixture(autouse=True)
def _small_preset(tmp_path, monkeypatch):
    preset, directory = PRESETS["dinov2-small"], saved("dinov2", tmp_path / "model")
    preprocessing = replace(preset.preprocessing, height=32, width=32)
    monkeypatch.setitem(PRESETS, preset.name, replace(preset, preprocessing=preprocessing, shape=(17, 32)))
    monkeypatch.setattr(preset_encoder, "fetch_native_preset", lambda *_: directory)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))


@pytest.mark.parametrize(("stage_ms", "printed"), [(0.2, "0.4"), (6.2, "12")])
def test_result_can_be_passed_to_the_simulator(stage_ms, printed, tmp_path, capsys, monkeypatch):
    isolate(monkeypatch, preset_bench, "time").perf_counter = itertools.count(step=stage_ms / 1000).__next__
    assert main(["bench", "--encoder", "dinov2-small", "--count", "5", "--json", str(tmp_path / "out.json")]) == 0
    result = json.loads((tmp_path / "out.json").read_text())
    assert (result["images"], result["runtime"]) == (5, load("dinov2-small").runtime)
    times_ms = [result["prepare_ms"], result["forward_ms"], result["encode_ms"]]
    assert times_ms == pytest.approx([stage_ms, stage_ms, 2 * stage_ms])
    assert f"pass --encode-ms {printed} --model dinov2-small to edgecache-sim" in capsys.readouterr().out


@pytest.mark.slow
def test_worker_imports_no_http_library_until_it_downloads():
    modules = "edgecache.encoder.worker.worker_main, edgecache.encoder.models.preset_encoder"
    imported = subprocess.check_output([sys.executable, "-c", f"import sys, {modules}; print(*sys.modules)"], text=True)
    assert not [name for name in imported.split() if name.startswith(("httpx", "requests", "aiohttp"))]


def test_unreadable_images_are_skipped(tmp_path, capsys):
    command = ["bench", "--encoder", "dinov2-small", "--count", "3", "--images", str(tmp_path)]
    (tmp_path / "broken.png").write_bytes(b"not an image")
    assert main(command) == 1
    assert "no readable images" in capsys.readouterr().err
    (tmp_path / "photo.png").write_bytes(photograph()[1])
    assert main(command) == 0


def test_pooled_variant_is_the_first_token_and_shares_the_packed_weights(tmp_path):
    (tokens,), (pooled,) = (
        load(f"dinov2-small{end}").encode_batch([photograph()[1]]) for end in ("", "?output=pooled")
    )
    np.testing.assert_array_equal(pooled, tokens[:1], strict=True)
    assert len(list(tmp_path.rglob("*.vit"))) == 1
