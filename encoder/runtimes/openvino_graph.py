"""The OpenVINO backend, the fastest on x86 because its INT8 and bfloat16 kernels make full use of AVX-512 and AMX."""

from __future__ import annotations

from typing import Any

import openvino

from ...protocol.errors import InvalidValue
from ..allotment import interrupt_on_cancel
from .graph import Array


class OpenVinoGraph:
    """An ONNX model compiled by OpenVINO for the CPU.

    Canceling a run is safe only with static shapes, which our exports have. With dynamic ones, it breaks later runs.
    """

    def __init__(self, model: bytes, threads: int, *, is_bfloat16: bool, is_float16: bool = False) -> None:
        """Compile a serialized ONNX model. Raises `InvalidValue` if it is invalid or uses external weight files."""
        try:
            self._compiled: Any = openvino.Core().compile_model(
                openvino.Core().read_model(model, b""),
                "CPU",
                {
                    "INFERENCE_NUM_THREADS": threads,
                    "NUM_STREAMS": 1,
                    "INFERENCE_PRECISION_HINT": "bf16" if is_bfloat16 else "f16" if is_float16 else "f32",
                    # A pinned thread cannot migrate away from a core that another process keeps busy.
                    "ENABLE_CPU_PINNING": False,
                },
            )
        except RuntimeError as error:
            raise InvalidValue(f"{len(model)} bytes are not an ONNX model that OpenVINO can read: {error}") from error

    def run(self, *inputs: Array) -> list[Array]:
        """Run inference and return all outputs. A canceled encode stops at the next operator."""
        request = self._compiled.create_infer_request()  # If it were shared, a late `cancel` could stop the next image.
        request.start_async(list(inputs))  # `cancel` has no effect on the synchronous `infer`.
        with interrupt_on_cancel(request.cancel):
            request.wait()
        results = request.results  # These are copies.
        return [results[output] for output in self._compiled.outputs]
