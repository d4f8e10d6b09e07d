"""Tests for the accuracy and portability of INT8 quantization."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import onnx
import pytest
import torch
from edgecache.encoder.load import load
from edgecache.encoder.runtimes import Array, Runtime, open_graph
from edgecache.encoder.runtimes.torch_graph import TorchGraph
from edgecache.encoder.shortcuts import quantization
from edgecache.encoder.shortcuts.export import export_onnx
from edgecache.encoder.shortcuts.fidelity import TokenFidelity
from edgecache.encoder.shortcuts.quantization import find_sensitive_layers, quantize_int8
from edgecache.encoder.workbench import cli
from onnx.reference import ReferenceEvaluator
from torch import nn

from ..conftest import PHOTOS


@pytest.fixture(autouse=True)
def _seed() -> None:
    torch.manual_seed(0)


def export(module: nn.Module, tokens: Array) -> bytes:
    return export_onnx(module, [torch.from_numpy(tokens)], ["features"])


def compare(file: bytes, module: nn.Module, tokens: Array) -> TokenFidelity:
    return TokenFidelity.measure(open_graph(Runtime.ONNX, file, 1).run(tokens)[0], TorchGraph(module).run(tokens)[0])


@pytest.mark.parametrize("is_static", [False, True])
@pytest.mark.parametrize("width", [64, 45])
def test_outlier_channel_stays_accurate(width: int, is_static: bool) -> None:
    norm, linear, tokens = nn.LayerNorm(width), nn.Linear(width, 32), torch.randn(2, 50, width).numpy()
    norm.weight.data[3], norm.bias.data[3] = 100, 300
    linear.weight.data[:, 3] /= 100
    module = nn.Sequential(norm, linear)
    file = quantize_int8(export(module, tokens), [(tokens,)], is_static=is_static)
    assert 0.999 < compare(file, module, tokens).worst < 1 - 1e-7


def test_huge_and_zero_tokens_do_not_affect_the_others() -> None:
    module, tokens = nn.Linear(64, 32), torch.randn(1, 50, 64).numpy()
    file = quantize_int8(export(module, tokens), [(tokens,)])
    tokens[0, 0] *= 1e4
    tokens[0, 1] = 0
    assert compare(file, module, tokens).worst > 0.999


@pytest.mark.parametrize(
    ("runtime", "weight_max"),
    [(Runtime.ONNX, quantization.WEIGHT_MAX), (Runtime.OPENVINO, quantization.WEIGHT_MAX), (Runtime.ONNX, 127)],
)
def test_integer_sums_do_not_saturate(runtime: Runtime, weight_max: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quantization, "WEIGHT_MAX", weight_max)  # Older exports use the full range.
    module, tokens = nn.Linear(64, 32), torch.randn(1, 50, 64).numpy()
    file = quantize_int8(export(module, tokens), [(tokens,)], is_static=True)
    model = onnx.load_from_string(file)
    model.opset_import[0].version = 19  # The first version that the reference implementation can dequantize.
    (exact,) = ReferenceEvaluator(model).run(None, {"pixels": tokens})
    assert TokenFidelity.measure(open_graph(runtime, file, 1).run(tokens)[0], np.asarray(exact)).worst > 0.99999


def test_sensitive_layer_is_kept_in_float() -> None:
    tokens = torch.randn(1, 50, 32).numpy() + 300  # The first layer must cancel this offset.
    first = nn.Linear(32, 32)
    first.weight.data -= first.weight.data.mean(dim=1, keepdim=True)
    module = nn.Sequential(first, *(nn.Linear(32, 32, bias=False) for _ in range(3)))
    file, inputs = export(module, tokens), [(tokens,)]
    assert not compare(quantize_int8(file, inputs), module, tokens).is_accurate
    assert find_sensitive_layers(file, inputs) == [0]
    assert compare(quantize_int8(file, inputs, keep_float=[0]), module, tokens).is_accurate


@pytest.mark.parametrize("value", [0, np.nan, np.inf, -1])
def test_one_destroyed_token_is_inaccurate(value: float) -> None:
    baseline = np.ones((1000, 4), np.float32)
    features = baseline.copy()
    features[0] = value
    assert not TokenFidelity.measure(features, baseline).is_accurate


@pytest.mark.soak
def test_dinov2_export_is_accurate_on_photographs(tmp_path: Path) -> None:
    spec, out = "hf:facebook/dinov2-small", tmp_path / "int8.onnx"
    assert cli.main(["export", "--encoder", spec, "--precision", "int8", "--out", str(out)]) == 0
    photos = [path.read_bytes() for path in sorted(PHOTOS.glob("*.jpg"))]
    fidelity = TokenFidelity.measure(*(np.array(load(each).encode_batch(photos)) for each in (f"onnx:{out}", spec)))
    assert fidelity.is_accurate
    assert fidelity.mean > 0.997
