"""Tests that torch, ONNX Runtime and OpenVINO agree at each precision."""

from __future__ import annotations

import functools
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable

import numpy as np
import onnx
import onnx.parser
import onnxruntime
import pytest
import torch
from edgecache.common.extras import install_command
from edgecache.encoder.allotment import Allotment, Canceled, use_allotment
from edgecache.encoder.models import vit_file
from edgecache.encoder.models.vit import VisionTransformer, VitShape
from edgecache.encoder.runtimes import Array, Graph, Runtime, open_graph
from edgecache.encoder.runtimes.onnx_graph import OnnxGraph
from edgecache.encoder.runtimes.torch_graph import TorchGraph
from edgecache.encoder.shortcuts import quantization
from edgecache.encoder.shortcuts.export import OPSET, export_onnx, measure_export_error, verify_export
from edgecache.encoder.spec import TINY_WEIGHTS
from edgecache.encoder.workbench.candidates import list_runtime_options
from edgecache.protocol.errors import InvalidValue


@pytest.fixture(scope="module")
def model() -> VisionTransformer:
    torch.set_num_threads(1)
    return vit_file.deserialize_model(TINY_WEIGHTS.read_bytes())


@pytest.fixture(scope="module")
def onnx_file(model: VisionTransformer) -> bytes:
    return export_onnx(model, [torch.zeros(1, 3, 32, 32)], ["features"])


@pytest.fixture(scope="module")
def float_graph(onnx_file: bytes) -> Callable[[Runtime], Graph]:
    return functools.cache(lambda runtime: open_graph(runtime, onnx_file, 1))


@pytest.fixture(scope="module")
def int8_file(onnx_file: bytes) -> Callable[..., bytes]:
    return functools.cache(functools.partial(quantization.quantize_int8, onnx_file, sample_inputs(8)))


def sample_inputs(count: int) -> list[tuple[Array, ...]]:
    rng = np.random.default_rng(0)
    coarse = rng.normal(size=(count, 1, 3, 8, 8)).astype(np.float32)
    return [(np.repeat(np.repeat(image, 4, axis=2), 4, axis=3),) for image in coarse]


def cosine(actual: Array, expected: Array) -> float:
    return float((actual * expected).sum() / np.linalg.norm(actual) / np.linalg.norm(expected))


@pytest.mark.parametrize("runtime", [Runtime.ONNX, Runtime.OPENVINO])
def test_export_matches_original(
    runtime: Runtime, model: VisionTransformer, float_graph: Callable[[Runtime], Graph]
) -> None:
    graph = float_graph(runtime)
    for inputs in sample_inputs(3):
        assert measure_export_error(model, graph, inputs) < 1e-4


def test_mismatched_export_is_rejected(float_graph: Callable[[Runtime], Graph]) -> None:
    torch.manual_seed(0)
    other = VisionTransformer(VitShape()).eval()
    with pytest.raises(InvalidValue, match=r"differs by .* of the largest value, at most 0\.001"):
        verify_export(other, float_graph(Runtime.ONNX), sample_inputs(1)[0])


@pytest.mark.parametrize(
    ("runtime", "is_static"), [(Runtime.ONNX, True), (Runtime.ONNX, False), (Runtime.OPENVINO, True)]
)
def test_int8_is_smaller_and_accurate(
    runtime: Runtime, is_static: bool, model: VisionTransformer, onnx_file: bytes, int8_file: Callable[..., bytes]
) -> None:
    quantized = int8_file(is_static=is_static)
    assert len(quantized) < 0.65 * len(onnx_file)
    graph = open_graph(runtime, quantized, 1)
    for inputs in sample_inputs(3):
        (actual,), (expected,) = graph.run(*inputs), TorchGraph(model).run(*inputs)
        assert 0.98 < cosine(actual, expected) < 1 - 1e-7


def test_int8_file_uses_only_standard_operators(int8_file: Callable[..., bytes]) -> None:
    graph = onnx.load_from_string(int8_file(is_static=False))
    assert [(one.domain, one.version) for one in graph.opset_import] == [("", OPSET)]
    assert {node.domain for node in graph.graph.node} == {""}
    assert not [node for node in graph.graph.node if node.op_type == "Constant"]


def test_bfloat16_approximates_float32(model: VisionTransformer, onnx_file: bytes) -> None:
    for graph in (
        open_graph(Runtime.OPENVINO, onnx_file, 1, is_bfloat16=True),
        open_graph(Runtime.OPENVINO, onnx_file, 1, is_float16=True),
        TorchGraph(model, is_bfloat16=True),
    ):
        (actual,), (expected,) = graph.run(*sample_inputs(1)[0]), TorchGraph(model).run(*sample_inputs(1)[0])
        assert actual.dtype == np.float32
        assert cosine(actual, expected) > 0.999


def test_output_is_not_overwritten_by_next_run(float_graph: Callable[[Runtime], Graph]) -> None:
    graph = float_graph(Runtime.OPENVINO)
    one, other = sample_inputs(2)
    (first,) = graph.run(*one)
    snapshot = first.copy()
    graph.run(*other)
    assert np.array_equal(first, snapshot)


def build_deep_model(layers: int) -> bytes:
    """Return a model that squares a matrix of any size in each layer."""
    steps = " ".join(f"x{layer + 1} = MatMul(x{layer}, x{layer})" for layer in range(layers))
    text = f'<ir_version: 8, opset_import: ["": 17]> deep (float[N, N] x0) => (float[N, N] x{layers}) {{ {steps} }}'
    return onnx.parser.parse_model(text).SerializeToString()


@pytest.mark.parametrize("runtime", [Runtime.ONNX, Runtime.OPENVINO])
@pytest.mark.parametrize("has_started", [False, True])
def test_canceled_encode_stops_quietly_and_leaves_the_next_one_intact(
    runtime: Runtime, has_started: bool, capfd: pytest.CaptureFixture[str]
) -> None:
    layers = 300
    graph = open_graph(runtime, build_deep_model(layers), 1)
    large = np.eye(1024, dtype=np.float32)
    single_layer = open_graph(runtime, build_deep_model(1), 1)
    started_s = time.process_time()
    single_layer.run(large)
    layer_s = time.process_time() - started_s

    allotment = Allotment(is_canceled=not has_started)
    if has_started:
        threading.Timer(2 * layer_s, allotment.cancel).start()
    started_s = time.process_time()
    with use_allotment(allotment), pytest.raises(Canceled):
        graph.run(large)
    assert time.process_time() - started_s < layers * layer_s / 4

    small = np.eye(2, dtype=np.float32)
    with use_allotment(Allotment()):
        assert np.array_equal(graph.run(small)[0], small)
    assert capfd.readouterr().err == ""


@pytest.mark.parametrize("runtime", [Runtime.ONNX, Runtime.OPENVINO])
def test_failed_inference_is_not_taken_for_a_cancellation(runtime: Runtime) -> None:
    graph = open_graph(runtime, build_deep_model(1), 1)
    with use_allotment(Allotment()), pytest.raises(Exception, match="MatMul"):
        graph.run(np.ones((2, 3), np.float32))


@pytest.mark.parametrize("runtime", [Runtime.ONNX, Runtime.OPENVINO])
def test_invalid_model_bytes_are_rejected(runtime: Runtime) -> None:
    with pytest.raises(InvalidValue, match="7 bytes are not"):
        open_graph(runtime, b"garbage", 1)


def test_a_runtime_refuses_what_it_cannot_run(onnx_file: bytes) -> None:
    with pytest.raises(InvalidValue, match="onnx in bfloat16"):
        open_graph(Runtime.ONNX, onnx_file, 1, is_bfloat16=True)


@pytest.mark.parametrize(("runtime", "missing"), [("onnx", "onnxruntime"), ("openvino", "openvino")])
def test_a_runtime_that_is_not_installed_is_named_with_its_extra(runtime: str, missing: str) -> None:
    script = (
        f"import sys; sys.modules[{missing!r}] = None; from edgecache.encoder.runtimes import *;"
        f"open_graph(Runtime({runtime!r}), b'', 1)"
    )
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert f"InvalidValue: {missing} is not installed: {install_command(runtime)}" in result.stderr


@pytest.mark.parametrize("provider", ["CUDAExecutionProvider", "TensorrtExecutionProvider"])
def test_a_gpu_is_used_if_there_is_one(provider: str, model: VisionTransformer, onnx_file: bytes) -> None:
    if provider not in onnxruntime.get_available_providers():
        pytest.skip(f"this onnxruntime has no {provider}: it needs onnxruntime-gpu and a GPU")
    graph = OnnxGraph(onnx_file, 1)
    assert provider in graph.providers
    verify_export(model, graph, list(sample_inputs(1)[0]))


@pytest.mark.parametrize("module", ["runtimes", "load", "workbench.cli"])
def test_telemetry_is_disabled_before_a_runtime_is_imported(module: str) -> None:
    script = (
        f"import os, sys, edgecache.encoder.{module}; assert not {{'onnxruntime', 'openvino'}} & set(sys.modules);"
        "assert os.environ['ORT_DISABLE_TELEMETRY'] == os.environ['OPENVINO_TELEMETRY_OPTOUT'] == '1'"
    )
    environment = {name: value for name, value in os.environ.items() if "TELEMETRY" not in name}
    subprocess.run([sys.executable, "-c", script], env=environment, check=True)


@pytest.mark.parametrize(("machine", "expected"), [("aarch64", "float16"), ("x86_64", "bfloat16")])
def test_tuning_tries_the_16_bit_format_of_the_cpu(
    machine: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("platform.machine", lambda: machine)
    tried = {options.precision.value for options in list_runtime_options([Runtime.OPENVINO])}
    assert tried & {"float16", "bfloat16"} == {expected}
