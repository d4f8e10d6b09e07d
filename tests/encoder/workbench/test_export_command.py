"""End-to-end tests for `edgecache-encoder export`."""

from __future__ import annotations

import json
from pathlib import Path

import onnx
import pytest
from edgecache.encoder.load import load
from edgecache.encoder.workbench import cli, export_command

from tests.encoder.small_vit import save_small_vit

pytestmark = pytest.mark.soak

PHOTOS = Path(__file__).parents[3] / "docs" / "photos"


@pytest.fixture(autouse=True)
def _few_images(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export_command, "TIMED_IMAGES", 1)
    monkeypatch.setattr(export_command, "VERIFIED_IMAGES", 2)


@pytest.mark.parametrize("precision", ["float32", "int8-static", pytest.param("int8", marks=pytest.mark.soak)])
def test_exported_file_loads_as_encoder(precision: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    out = tmp_path / "tiny.onnx"
    rows = tmp_path / "rows.json"
    arguments = ["--precision", precision, "--images", str(PHOTOS), "--json", str(rows)]
    assert cli.main(["export", "--out", str(out), *arguments]) == 0
    output = capsys.readouterr().out
    version = "1" if precision == "float32" else f"1+{precision}"
    assert f"edgecache/tiny@{version}, differs by" in output
    encoder = load(f"onnx:{out}")
    assert (str(encoder.identity), encoder.shape) == (f"edgecache/tiny@{version}", (64, 192))
    is_shared = encoder.identity == load("edgecache/tiny").identity
    assert is_shared == ("lossless" in output) == (precision == "float32")
    baseline, file = json.loads(rows.read_bytes())["results"]
    assert (baseline["name"], baseline["speedup"], baseline["cosine_min"]) == ("torch float32", 1.0, 1.0)
    assert file["name"] == f"onnx {precision}"
    assert file["cosine_mean"] > 0.99
    assert file["cosine_token_min"] > 0.98
    assert file["megabytes"] == out.stat().st_size / 1e6


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--encoder", "tensorrt:x"], "edgecache/tiny, hf:"),
        (["--encoder", "module:tests.system.probe:first"], "which torch runs"),
        (["--precision", "int8-static"], "--images"),
        (["--images", "/no/such/place"], "neither a directory"),
        (["--json", "rows.json"], "require real images"),
    ],
)
def test_export_error_prints_one_line(
    arguments: list[str], message: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.main(["export", "--out", str(tmp_path / "m.onnx"), *arguments]) == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("edgecache-encoder: ")
    assert message in line
    assert not (tmp_path / "m.onnx").exists()


def test_lossless_export_keeps_identity_when_renamed_but_not_when_edited(tmp_path: Path) -> None:
    spec = save_small_vit(tmp_path, depth=1)
    baseline = load(spec).identity
    assert cli.main(["export", "--encoder", spec, "--out", str(tmp_path / "small.onnx")]) == 0
    out = (tmp_path / "small.onnx").rename(tmp_path / "renamed.onnx")
    assert load(f"onnx:{out}").identity == baseline
    model = onnx.load(out)
    weight = model.graph.initializer[0]
    weight.raw_data = bytes(len(weight.raw_data))
    onnx.save(model, out)
    assert load(f"onnx:{out}").identity != baseline
