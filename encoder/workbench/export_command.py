"""`edgecache-encoder export`: converts a torch encoder to an ONNX file that runs without torch."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from torch import nn

from ...protocol.errors import InvalidValue
from ..images.image_set import ImageSet
from ..load import load_reference
from ..models.onnx_file import METADATA_KEY, FileMetadata
from ..models.torch_encoder import TorchEncoder
from ..runtimes import Array, Graph, Runtime, open_graph
from ..runtimes.torch_graph import TorchGraph
from ..shortcuts.export import export_onnx, measure_export_error, verify_export
from ..shortcuts.quantization import quantize_dynamic_int8, quantize_static_int8
from ..shortcuts.towers import SingleGraphTower
from . import measure
from .measure import Measurement
from .pyramid import FeaturePyramid

CALIBRATION_IMAGES_MAX = 256
TIMED_IMAGES = 24


def export(
    spec: str, out: Path, precision: str, images: Path | None, pyramid: Sequence[float] = (), *, threads: int = 1
) -> tuple[str, list[Measurement], dict[str, Any]]:
    """Export the encoder `spec` to `out`. Return a summary line, measurements of both models and their conditions.

    The measurements are empty without `images`. `pyramid` selects multi-scale features (see `pyramid.py`).
    """
    torch.set_num_threads(threads)
    encoder = load_torch_encoder(spec)
    preprocessing = encoder.preprocessing
    identity = encoder.identity
    version = identity.version if precision == "float32" else f"{identity.version}+{precision}"
    module: nn.Module = encoder.model
    if pyramid:
        module = FeaturePyramid(encoder.model, pyramid).eval()
        version += "+pyramid-" + "-".join(f"{scale:g}" for scale in pyramid)
    metadata = {METADATA_KEY: msgspec.json.encode(FileMetadata(identity.name, version, preprocessing)).decode()}
    serialized = export_onnx(
        module, [torch.zeros(1, 3, preprocessing.height, preprocessing.width)], ["features"], metadata
    )
    pixels = _load_sample_inputs(images, encoder)
    graph = open_graph(Runtime.ONNX, serialized, threads)
    error = verify_export(module, graph, pixels[0])
    if precision == "int8":
        serialized = quantize_dynamic_int8(serialized)
    elif precision == "int8-static":
        if images is None:
            raise InvalidValue("int8-static requires calibration images: pass a directory with --images")
        serialized = quantize_static_int8(serialized, pixels)
    if precision != "float32":
        graph = open_graph(Runtime.ONNX, serialized, threads)
        error = max(measure_export_error(module, graph, sample) for sample in pixels[:8])
    out.write_bytes(serialized)
    line = f"{out}: {len(serialized):,} bytes, {identity.name}@{version}, differs by {error:.2g} of the largest value"
    if images is None:
        return line, [], {}
    rows = _compare_models(
        module, graph, np.concatenate([sample for (sample,) in pixels]), f"onnx {precision}", serialized
    )
    return line, rows, measure.describe_conditions(encoder, len(pixels), threads=threads)


def _compare_models(module: nn.Module, graph: Graph, pixels: Array, name: str, file: bytes) -> list[Measurement]:
    """Measure the latency, size and fidelity of the torch `module` and its exported `graph`."""
    towers = {"torch float32": SingleGraphTower(TorchGraph(module)), name: SingleGraphTower(graph)}
    ms = measure.time_towers(towers, pixels[:TIMED_IMAGES])
    expected, features = (measure.compute_features(tower, pixels) for tower in towers.values())
    weights_bytes = sum(4 * weight.numel() for weight in module.state_dict().values())
    rows = [Measurement("torch float32", ms["torch float32"], megabytes=weights_bytes / 1e6)]
    rows.append(
        measure.add_fidelity(Measurement(name, ms[name], megabytes=len(file) / 1e6), features, expected, None, None)
    )
    return measure.add_speedups(rows, [True, True])


def load_torch_encoder(spec: str) -> TorchEncoder:
    """Load the encoder named by `spec`. Raises `InvalidValue` unless it is a torch model."""
    encoder = load_reference(spec)
    if not isinstance(encoder, TorchEncoder):
        raise InvalidValue(
            f"encoder {spec!a}: expected edgecache/tiny, hf:ID-or-directory or vit:FILE, which torch runs"
        )
    return encoder


def load_square_encoder(spec: str) -> TorchEncoder:
    """Load a torch encoder. Raises `InvalidValue` unless its input is a square of the model's native size."""
    encoder = load_torch_encoder(spec)
    preprocessing, side = encoder.preprocessing, encoder.model.shape.image_side
    if (preprocessing.height, preprocessing.width) != (side, side):
        raise InvalidValue(
            f"encoder {spec!a} takes {preprocessing.width} × {preprocessing.height} pixels, expected {side} × {side}"
        )
    return encoder


def _load_sample_inputs(images: Path | None, encoder: TorchEncoder) -> list[tuple[Array, ...]]:
    """Return single-image graph inputs read from `images`, or one input of random noise if `images` is None."""
    preprocessing = encoder.preprocessing
    if images is None:
        noise = np.random.default_rng(0).normal(size=(1, 3, preprocessing.height, preprocessing.width))
        return [(noise.astype(np.float32),)]
    return [(sample[None],) for sample in ImageSet.read(images, preprocessing, CALIBRATION_IMAGES_MAX).pixels]
