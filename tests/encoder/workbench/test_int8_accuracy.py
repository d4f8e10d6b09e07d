"""Tests for `edgecache-encoder bench` on an `int8:` model."""

import json
import sys

import numpy as np
import pytest
from edgecache.encoder.load import load, load_reference
from edgecache.encoder.workbench import time_limit
from edgecache.encoder.workbench.cli import main
from edgecache.encoder.workbench.int8_accuracy import count_same_neighbors
from edgecache.protocol.pooling import normalize

from tests.encoder.native.models import save_with_processor
from tests.small_vlm import draw_png, save_vlm
from tests.system.nodes import photo

pytestmark = pytest.mark.soak


@pytest.mark.parametrize(("output", "tokens"), [("", None), ("?output=pooled", 1)])
def test_bench_reports_the_cosines_that_torch_would(output, tokens, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    model = save_with_processor(tmp_path / "model")
    files = [photo(seed) for seed in range(5)]
    for index, file in enumerate([*files, b"damaged"]):
        (tmp_path / f"{index}.jpg").write_bytes(file)
    exact = np.stack(load_reference(f"hf:{model}").encode_batch(files))
    actual = np.stack(load(f"int8:{model}").encode_batch(files))
    cosines = (normalize(exact) * normalize(actual)).sum(axis=-1)[:, :tokens]
    monkeypatch.setitem(sys.modules, "torch", None)
    command = ["bench", "--encoder", f"int8:{model}{output}", "--images", str(tmp_path), "--count", "9"]
    assert main([*command, "--json", str(tmp_path / "out.json")]) == 0
    accuracy = json.loads((tmp_path / "out.json").read_text())["accuracy"]
    assert (accuracy["images"], accuracy["unreadable"], accuracy["is_out_of_time"]) == (5, 1, False)
    assert accuracy["mean_cosine"] == pytest.approx(cosines.mean(), abs=1e-6)
    assert accuracy["worst_cosine"] == pytest.approx(cosines.min(), abs=1e-6)
    assert f"{accuracy['same_neighbors']} of 5" in capsys.readouterr().out
    assert main([*command, "--minutes", "1e-9"]) == 0
    assert "The time limit ended the comparison" in capsys.readouterr().out


def test_only_images_with_the_same_neighbor_are_counted():
    before = np.array([[1, 0], [1, 0.1], [1, 0.3]], np.float32)
    after = np.array([[1, 0], [1, 0.2], [1, 0.3]], np.float32)
    assert count_same_neighbors(after, before) == 2
    assert count_same_neighbors(after[:2], before[:2]) is None


def test_bench_compares_all_tiles_of_a_vlm_and_stops_after_one_slow_image(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    save_vlm(tmp_path / "vlm")
    files = [draw_png(300, 120), draw_png(90, 100)]
    (tmp_path / "photos").mkdir()
    for index, file in enumerate(files):
        (tmp_path / f"photos/{index}.png").write_bytes(file)
    exact, actual = (np.concatenate(load(f"{kind}:{tmp_path}/vlm").encode_batch(files)) for kind in ("hf", "int8"))
    command = ["bench", "--encoder", f"int8:{tmp_path}/vlm", "--images", str(tmp_path / "photos"), "--count", "9"]
    command += ["--json", str(tmp_path / "out.json")]
    assert main(command) == 0
    accuracy = json.loads((tmp_path / "out.json").read_text())["accuracy"]
    assert accuracy["worst_cosine"] == pytest.approx((normalize(exact) * normalize(actual)).sum(-1).min(), abs=1e-5)
    monkeypatch.setattr(time_limit, "DEFAULT_DURATION_S", 0)
    assert main([*command, "--minutes", "1e-9"]) == 0
    result = json.loads((tmp_path / "out.json").read_text())
    assert (result["images"], result["accuracy"]["images"]) == (1, 1)
