"""`edgecache-encoder export`: converts a torch encoder to an ONNX file that runs without torch."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import torch
from torch import nn

from ...common.escaping import echo
from ...protocol.errors import InvalidValue
from ..images.image_set import ImageSet
from ..load import load_reference
from ..models.onnx_file import METADATA_KEY, FileMetadata
from ..models.onnx_seal import add_seal
from ..models.torch_encoder import TorchEncoder
from ..runtimes import Array, Graph, Runtime, open_graph
from ..runtimes.torch_graph import TorchGraph
from ..shortcuts.calibration import make_synthetic_images
from ..shortcuts.export import export_onnx, measure_export_error, verify_export
from ..shortcuts.fidelity import LOSSLESS_COSINE, TokenFidelity
from ..shortcuts.quantization import find_sensitive_layers, quantize_int8
from ..shortcuts.towers import SingleGraphTower
from . import measure
from .measure import Measurement
from .pyramid import FeaturePyramid

CALIBRATION_IMAGES_MAX = 256
TIMED_IMAGES = 24
VERIFIED_IMAGES = 8


def export(
    spec: str, out: Path, precision: str, images: Path | None, pyramid: Sequence[float] = (), *, threads: int = 1
) -> tuple[str, list[Measurement], dict[str, Any]]:
    """Export the encoder `spec` to `out`. Return a summary, measurements of both models and their conditions.

    The measurements are empty without `images`. `pyramid` selects multi-scale features (see `pyramid.py`). An
    inaccurate INT8 export is still written, with a warning on standard error. This sets torch's global thread count.
    """
    if precision == "int8-static" and images is None:
        raise InvalidValue("int8-static requires calibration images: pass a directory with --images")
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
    samples = np.concatenate([sample for (sample,) in pixels[:VERIFIED_IMAGES]])
    expected = measure.compute_features(SingleGraphTower(TorchGraph(module)), samples)

    def evaluate(graph: Graph) -> TokenFidelity:
        return TokenFidelity.measure(measure.compute_features(SingleGraphTower(graph), samples), expected)

    if precision == "float32":
        fidelity = evaluate(graph)
    else:
        serialized, graph, fidelity = _quantize(serialized, pixels, precision == "int8-static", evaluate, threads)
        error = max(measure_export_error(module, graph, sample) for sample in pixels[:VERIFIED_IMAGES])
    is_lossless = precision == "float32" and not pyramid and fidelity.worst >= LOSSLESS_COSINE
    if is_lossless:
        serialized = add_seal(serialized, identity.fingerprint)
    out.write_bytes(serialized)
    line = (
        f"{out}: {len(serialized):,} bytes, {identity.name}@{version}, differs by {error:.2g} of the largest value\n"
        f"{fidelity} on {len(samples)} {'sample' if images else 'synthetic'} images\n"
        f"{describe_sharing(spec, is_lossless)}"
    )
    if images is None:
        return line, [], {}
    rows = _compare_models(
        module, graph, np.concatenate([sample for (sample,) in pixels]), f"onnx {precision}", serialized
    )
    return line, rows, measure.describe_conditions(encoder, len(pixels), threads=threads)


def describe_sharing(spec: str, is_lossless: bool) -> str:
    """Tell the user which nodes will share entries with an export or profile of the encoder `spec`."""
    if is_lossless:
        return f"lossless: shares cache entries with {spec}"
    return f"does not share cache entries with {spec}: copy the same files to every device"


def _quantize(
    model: bytes,
    inputs: Sequence[tuple[Array, ...]],
    is_static: bool,
    evaluate: Callable[[Graph], TokenFidelity],
    threads: int,
) -> tuple[bytes, Graph, TokenFidelity]:
    """Quantize every layer of `model` or, if that is inaccurate, all but the most sensitive ones."""

    def attempt(keep_float: Sequence[int]) -> tuple[bytes, Graph, TokenFidelity]:
        file = quantize_int8(model, inputs, is_static=is_static, keep_float=keep_float)
        graph = open_graph(Runtime.ONNX, file, threads)
        return file, graph, evaluate(graph)

    file, graph, fidelity = attempt(())
    if not fidelity.is_accurate:
        echo(f"all layers in INT8: {fidelity}; looking for layers to keep in float32", file=sys.stderr)
        file, graph, fidelity = attempt(find_sensitive_layers(model, inputs, is_static=is_static))
    if not fidelity.is_accurate:
        echo("warning: some tokens are inaccurate in INT8; use --precision float32 if they matter", file=sys.stderr)
    return file, graph, fidelity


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
            f"encoder {spec!a} cannot be tuned or exported: expected the tokens of a standard ViT, DeiT, CLIP, SigLIP "
            "or DINOv2 as hf:ID-or-directory, or else edgecache/tiny or vit:FILE, which torch runs"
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
    """Return single-image graph inputs read from `images`, or synthetic ones if `images` is None."""
    preprocessing = encoder.preprocessing
    if images is None:
        return [(sample[None],) for sample in make_synthetic_images(preprocessing.height, preprocessing.width)]
    return [(sample[None],) for sample in ImageSet.read(images, preprocessing, CALIBRATION_IMAGES_MAX).pixels]
