"""Exports a torch module to a self-describing ONNX file and verifies the result."""

from __future__ import annotations

import io
import warnings
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from torch import Tensor, nn

from ...protocol.errors import InvalidValue
from ..runtimes import Array, Graph, require_extra
from ..runtimes.torch_graph import TorchGraph

OPSET = 18
# Runtimes sum in different orders. The observed relative error was 7e-6 for the bundled model and 1.3e-5 for CLIP B/32.
ERROR_MAX = 1e-3


def export_onnx(
    module: nn.Module, inputs: Sequence[Tensor], outputs: Sequence[str], metadata: Mapping[str, str] | None = None
) -> bytes:
    """Trace `module` on `inputs` and return the serialized ONNX model. Requires the `tune` extra.

    Input shapes are fixed, because graphs that merge or prune tokens work only with the traced shapes. The module is
    left in eval mode, and Python warnings are suppressed process-wide during tracing.
    """
    with require_extra("tune"):
        import onnx
    file = io.BytesIO()
    names = ["pixels", *(f"state{index}" for index in range(1, len(inputs)))]
    with warnings.catch_warnings(), torch.inference_mode():
        # Silence the legacy exporter's warning. The new exporter needs onnxscript and takes eight times as long.
        warnings.simplefilter("ignore")
        torch.onnx.export(
            module.eval(),
            tuple(inputs),
            file,  # type: ignore[arg-type]  # the tracer takes a file-like object
            dynamo=False,
            input_names=names,
            output_names=list(outputs),
            opset_version=OPSET,
        )
    if not metadata:
        return file.getvalue()
    model = onnx.load_from_string(file.getvalue())
    onnx.helper.set_model_props(model, dict(metadata))
    written: bytes = model.SerializeToString()
    return written


def measure_export_error(module: nn.Module, graph: Graph, inputs: Sequence[Array]) -> float:
    """Return the maximum difference between the outputs of `graph` and `module`, relative to the largest value.

    Raises `InvalidValue` if the output shapes differ.
    """
    worst = 0.0
    for expected, actual in zip(TorchGraph(module).run(*inputs), graph.run(*inputs), strict=True):
        if expected.shape != actual.shape:
            raise InvalidValue(f"the exported model outputs shape {actual.shape}, expected {expected.shape}")
        worst = max(worst, float(np.abs(expected - actual).max() / max(float(np.abs(expected).max()), 1e-12)))
    return worst


def verify_export(module: nn.Module, graph: Graph, inputs: Sequence[Array]) -> float:
    """Return the relative error of `graph` against `module`. Raises `InvalidValue` if rounding cannot explain it."""
    error = measure_export_error(module, graph, inputs)
    if not error <= ERROR_MAX:
        raise InvalidValue(
            f"the exported model differs by {error:.2g} of the largest value, at most {ERROR_MAX:g} allowed"
        )
    return error
