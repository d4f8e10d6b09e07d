"""INT8 quantization of exported models, limited to the weight matmuls that dominate a transformer's run time.

Products of two activations (query · key, attention · value) and the operations between them stay in float. Quantizing
them too either made no difference or was slower (ViT-S/16, one thread: 51 ms instead of 46 in ONNX Runtime, and 41
instead of 30 in OpenVINO).
"""

from __future__ import annotations

import logging
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ..runtimes import Array, require_extra

_WEIGHTS_ONLY = {"MatMulConstBOnly": True}


def quantize_dynamic_int8(model: bytes) -> bytes:
    """Quantize an ONNX model with per-channel weights and dynamic activation ranges. This suits ONNX Runtime best."""
    with require_extra("tune"):
        from onnxruntime.quantization import QuantType, quantize_dynamic
    with _stage_files(model) as (before, after):
        quantize_dynamic(
            before,
            after,
            op_types_to_quantize=["MatMul"],
            per_channel=True,
            weight_type=QuantType.QInt8,
            extra_options=_WEIGHTS_ONLY,
        )
        return _fold_constants(after)


def quantize_static_int8(model: bytes, inputs: Iterable[tuple[Array, ...]]) -> bytes:
    """Quantize an ONNX model with per-channel weights and per-tensor activation ranges calibrated on `inputs`.

    This suits OpenVINO best. Symmetric activations cut its latency from 42.2 to 30.5 ms, which matches NNCF (ViT-S/16,
    one thread, other operations in bfloat16).
    """
    with require_extra("tune"):
        from onnxruntime.quantization import QuantFormat, QuantType, quantize_static
    with _stage_files(model) as (before, after):
        quantize_static(
            before,
            after,
            _make_calibration_reader(model, inputs),
            quant_format=QuantFormat.QDQ,
            op_types_to_quantize=["MatMul", "Conv"],
            per_channel=True,
            activation_type=QuantType.QInt8,
            weight_type=QuantType.QInt8,
            extra_options=_WEIGHTS_ONLY | {"ActivationSymmetric": True},
        )
        return after.read_bytes()


def _fold_constants(model: Path) -> bytes:
    """Return the serialized model after constant folding.

    For ViT-S/16, this removes a third of the nodes and cuts the load time from 0.15 to 0.09 s. ONNX Runtime's basic
    optimization level emits only standard operators, so every runtime can load the result.
    """
    import onnx
    import onnxruntime

    options = onnxruntime.SessionOptions()
    options.log_severity_level = 3
    options.graph_optimization_level = onnxruntime.GraphOptimizationLevel.ORT_ENABLE_BASIC
    options.optimized_model_filepath = str(model.with_name("folded.onnx"))
    onnxruntime.InferenceSession(str(model), options, providers=["CPUExecutionProvider"])
    folded = onnx.load(options.optimized_model_filepath)
    used = {node.domain for node in folded.graph.node}
    kept = [opset for opset in folded.opset_import if opset.domain in used]
    del folded.opset_import[:]
    folded.opset_import.extend(kept)
    serialized: bytes = folded.SerializeToString()
    return serialized


def _make_calibration_reader(model: bytes, inputs: Iterable[tuple[Array, ...]]) -> Any:
    """Return a `CalibrationDataReader` that feeds `inputs` to the model's named inputs."""
    import onnx
    from onnxruntime.quantization import CalibrationDataReader

    names = [node.name for node in onnx.load_from_string(model).graph.input]

    class Reader(CalibrationDataReader):  # type: ignore[misc]
        def __init__(self) -> None:
            self._left: Iterator[tuple[Array, ...]] = iter(inputs)

        def get_next(self) -> dict[str, Array] | None:
            arrays = next(self._left, None)
            return None if arrays is None else dict(zip(names, arrays, strict=True))

    return Reader()


@contextmanager
def _stage_files(model: bytes) -> Iterator[tuple[Path, Path]]:
    """Write `model` to a temporary file and yield the input and output paths that the quantizer requires."""
    was_disabled = logging.root.manager.disable
    # The quantizer recommends, on the root logger, passes that the runtimes already apply.
    logging.disable(logging.WARNING)
    try:
        with tempfile.TemporaryDirectory() as directory:
            (Path(directory) / "before.onnx").write_bytes(model)
            yield Path(directory) / "before.onnx", Path(directory) / "after.onnx"
    finally:
        logging.disable(was_disabled)
