"""A common inference interface for torch, ONNX Runtime and OpenVINO. Each runtime is imported on first use.

Start with `graph.py`, which defines the interface.
"""

from __future__ import annotations

from ...protocol.errors import InvalidValue
from .graph import Array, Graph, Runtime, require_extra

__all__ = ["Array", "Graph", "Runtime", "open_graph", "require_extra"]


def open_graph(
    runtime: Runtime, model: bytes, threads: int, *, is_bfloat16: bool = False, is_float16: bool = False
) -> Graph:
    """Load a serialized ONNX model into `runtime`, using `threads` inference threads.

    `is_bfloat16` and `is_float16` let OpenVINO use that format where possible. ONNX Runtime supports neither. Raises
    `InvalidValue` if the model is invalid or the runtime cannot run it.
    """
    if runtime is Runtime.OPENVINO:
        with require_extra("openvino"):
            from .openvino_graph import OpenVinoGraph
        return OpenVinoGraph(model, threads, is_bfloat16=is_bfloat16, is_float16=is_float16)
    reduced = " in bfloat16" if is_bfloat16 else " in float16" if is_float16 else ""
    if runtime is Runtime.ONNX and not reduced:
        with require_extra("onnx"):
            from .onnx_graph import OnnxGraph
        return OnnxGraph(model, threads)
    raise InvalidValue(f"runtime {runtime}{reduced} cannot run ONNX files")
