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
from ..load import load
from ..models.onnx_file import METADATA_KEY, FileMetadata
from ..models.torch_encoder import TorchEncoder
from ..runtimes import Array, Graph, Runtime, open_graph
from ..runtimes.torch_graph import TorchGraph
from ..shortcuts.export import check, error_of, exported
from ..shortcuts.quantization import dynamic_int8, static_int8
from ..shortcuts.towers import Single
from . import measure
from .measure import Row
from .pyramid import FeaturePyramid

CALIBRATION_IMAGES_MAX = 256
TIMED_IMAGES = 24


def export(
    spec: str, out: Path, precision: str, images: Path | None, pyramid: Sequence[float] = (), *, threads: int = 1
) -> tuple[str, list[Row], dict[str, Any]]:
    """Export the encoder `spec` to `out`. Return a summary line, measurements of both models and their conditions.

    The measurements are empty without `images`. `pyramid` selects multi-scale features (see `pyramid.py`).
    """
    torch.set_num_threads(threads)
    encoder = torch_encoder(spec)
    preprocessing = encoder.preprocessing
    identity = encoder.identity
    version = identity.version if precision == "float32" else f"{identity.version}+{precision}"
    module: nn.Module = encoder.model
    if pyramid:
        module = FeaturePyramid(encoder.model, pyramid).eval()
        version += "+pyramid-" + "-".join(f"{scale:g}" for scale in pyramid)
    metadata = {METADATA_KEY: msgspec.json.encode(FileMetadata(identity.name, version, preprocessing)).decode()}
    serialized = exported(
        module, [torch.zeros(1, 3, preprocessing.height, preprocessing.width)], ["features"], metadata
    )
    pixels = _pixels(images, encoder)
    graph = open_graph(Runtime.ONNX, serialized, threads)
    error = check(module, graph, pixels[0])
    if precision == "int8":
        serialized = dynamic_int8(serialized)
    elif precision == "int8-static":
        if images is None:
            raise InvalidValue("int8-static requires calibration images: pass a directory with --images")
        serialized = static_int8(serialized, pixels)
    if precision != "float32":
        graph = open_graph(Runtime.ONNX, serialized, threads)
        error = max(error_of(module, graph, sample) for sample in pixels[:8])
    out.write_bytes(serialized)
    line = f"{out}: {len(serialized):,} bytes, {identity.name}@{version}, differs by {error:.2g} of the largest value"
    if images is None:
        return line, [], {}
    rows = _side_by_side(
        module, graph, np.concatenate([sample for (sample,) in pixels]), f"onnx {precision}", serialized
    )
    return line, rows, measure.about(encoder, len(pixels), threads=threads)


def _side_by_side(module: nn.Module, graph: Graph, pixels: Array, name: str, file: bytes) -> list[Row]:
    """Measure the latency, size and fidelity of the torch `module` and its exported `graph`."""
    towers = {"torch float32": Single(TorchGraph(module)), name: Single(graph)}
    ms = measure.milliseconds(towers, pixels[:TIMED_IMAGES])
    expected, features = (measure.features_of(tower, pixels) for tower in towers.values())
    weights_bytes = sum(4 * weight.numel() for weight in module.state_dict().values())
    rows = [Row("torch float32", ms["torch float32"], megabytes=weights_bytes / 1e6)]
    rows.append(measure.fidelity(Row(name, ms[name], megabytes=len(file) / 1e6), features, expected, None, None))
    return measure.relate(rows, [True, True])


def torch_encoder(spec: str) -> TorchEncoder:
    """Load the encoder named by `spec`. Raises `InvalidValue` unless it is a torch model."""
    encoder = load(spec)
    if not isinstance(encoder, TorchEncoder):
        raise InvalidValue(
            f"encoder {spec!a}: expected edgecache/tiny, hf:ID-or-directory or vit:FILE, which torch runs"
        )
    return encoder


def square_encoder(spec: str) -> TorchEncoder:
    """Load a torch encoder. Raises `InvalidValue` unless its input is a square of the model's native size."""
    encoder = torch_encoder(spec)
    preprocessing, side = encoder.preprocessing, encoder.model.shape.image_side
    if (preprocessing.height, preprocessing.width) != (side, side):
        raise InvalidValue(
            f"encoder {spec!a} takes {preprocessing.width} × {preprocessing.height} pixels, expected {side} × {side}"
        )
    return encoder


def _pixels(images: Path | None, encoder: TorchEncoder) -> list[tuple[Array, ...]]:
    """Return single-image graph inputs read from `images`, or one input of random noise if `images` is None."""
    preprocessing = encoder.preprocessing
    if images is None:
        noise = np.random.default_rng(0).normal(size=(1, 3, preprocessing.height, preprocessing.width))
        return [(noise.astype(np.float32),)]
    return [(sample[None],) for sample in ImageSet.read(images, preprocessing, CALIBRATION_IMAGES_MAX).pixels]
