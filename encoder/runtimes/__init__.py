"""A common inference interface for torch, ONNX Runtime and OpenVINO. Each runtime is imported on first use."""

from __future__ import annotations

from ...protocol.errors import InvalidValue
from .graph import Array, Graph, Runtime, require_extra

__all__ = ["Array", "Graph", "Runtime", "open_graph", "require_extra"]


def open_graph(runtime: Runtime, model: bytes, threads: int, *, is_bfloat16: bool = False) -> Graph:
    """Load a serialized ONNX model into `runtime`, using `threads` inference threads.

    `is_bfloat16` lets OpenVINO use bfloat16 where possible. ONNX Runtime has no bfloat16 CPU kernels. Raises
    `InvalidValue` if the model is invalid or the runtime cannot run it.
    """
    if runtime is Runtime.OPENVINO:
        with require_extra("openvino"):
            from .openvino_graph import OpenVinoGraph
        return OpenVinoGraph(model, threads, is_bfloat16=is_bfloat16)
    if runtime is Runtime.ONNX and not is_bfloat16:
        with require_extra("onnx"):
            from .onnx_graph import OnnxGraph
        return OnnxGraph(model, threads)
    raise InvalidValue(f"runtime {runtime}{' in bfloat16' if is_bfloat16 else ''} cannot run ONNX files")
