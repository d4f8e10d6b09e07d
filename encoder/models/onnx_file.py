"""Loads `onnx:FILE` specs with ONNX Runtime, without importing torch.

Files written by `edgecache-encoder export` embed their identity and preprocessing. Other files need a
`preprocessor_config.json` in the same or the parent directory, which matches the layout of exports on the Hub. A sealed
float32 export has the original model's fingerprint. Any other file's fingerprint covers its name and bytes,
and those of its weight files.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any

import msgspec
import numpy as np

from ...protocol.errors import InvalidValue
from ...protocol.keys import ENCODER_NAME_CHARS_MAX, EncoderIdentity
from ..description import Description, compute_fingerprint
from ..file_access import open_model_file
from ..images.preprocessing import BILINEAR, Preprocessing, parse_preprocessing
from ..images.processor_config import (
    PREPROCESSOR_CONFIG,
    PROCESSOR_CONFIG,
    find_class_name,
    parse_with_defaults,
    read_settings,
)
from ..naming import derive_name
from ..runtimes import Array
from ..runtimes.onnx_graph import OnnxGraph
from ..spec import Kind, Spec
from .image_encoder import ImageEncoder
from .onnx_seal import SEAL_KEY, read_seal

METADATA_KEY = "edgecache"
_FEATURE_OUTPUTS = ("features", "last_hidden_state", "image_embeds")

_log = logging.getLogger(__name__)


class FileMetadata(msgspec.Struct, frozen=True):
    """The encoder name, version and preprocessing that `export` embeds in an ONNX file."""

    name: str
    version: str
    preprocessing: Preprocessing


def load(source: str, threads: int, name: str = "") -> ImageEncoder:
    """Load an encoder from the ONNX file at `source`. With `name`, it has the identity of a copy called NAME.onnx.

    Raises `InvalidValue` if the file is unreadable or unsuitable.
    """
    path = Path(source)
    with open_model_file(path):
        graph, digest = OnnxGraph.from_file(path, threads)
        original = read_seal(path, digest) if SEAL_KEY in graph.metadata else None
    metadata = _parse_metadata(graph.metadata)
    if metadata and name:
        raise InvalidValue(f"{path.name} is an export of edgecache-encoder, named {metadata.name}: remove ?name=")
    output = _find_feature_output(graph)
    preprocessing = metadata.preprocessing if metadata else _read_adjacent_config(path, graph)

    def tower(pixels: Array) -> Array:
        result = graph.run(pixels)[output]
        if result.ndim == 4:  # A convolutional feature map: (1, dim, rows, columns).
            result = result.reshape(*result.shape[:2], -1).swapaxes(1, 2)
        return (result if result.ndim == 3 else result[:, None]).astype(np.float32, copy=False)

    shape = _probe_shape(tower, graph, preprocessing)
    _log_output(path, graph, output, shape)
    file_name = f"{name}.onnx" if name else path.name
    fingerprint = original or compute_fingerprint([(file_name, digest)], preprocessing, shape)
    name = metadata.name if metadata else derive_name(Spec(Kind.ONNX, source, name=name))
    identity = EncoderIdentity(name[:ENCODER_NAME_CHARS_MAX], metadata.version if metadata else "local", fingerprint)
    encoder = ImageEncoder(Description(identity, shape), preprocessing, tower)
    encoder.runtime, encoder.device = "onnx", "cpu" if graph.providers[0] == "CPUExecutionProvider" else "cuda"
    return encoder


def _parse_metadata(properties: dict[str, str]) -> FileMetadata | None:
    """Return the metadata embedded by `export`, or None if there is none. Raises `InvalidValue` if it is malformed."""
    if METADATA_KEY not in properties:
        return None
    try:
        return msgspec.json.decode(properties[METADATA_KEY], type=FileMetadata)
    except msgspec.MsgspecError as error:
        raise InvalidValue(f"its metadata {METADATA_KEY!r} cannot be read: {error}") from error


def _read_adjacent_config(path: Path, graph: OnnxGraph) -> Preprocessing:
    """Read the image processor's settings next to `path` or one directory up. Raises `InvalidValue` on failure."""
    for name, directory in product((PREPROCESSOR_CONFIG, PROCESSOR_CONFIG), (path.parent, path.parent.parent)):
        if (settings := read_settings(directory / name)) is not None:
            try:
                return _parse_settings(settings, directory, graph)
            except InvalidValue as error:
                raise InvalidValue(f"{directory / name}: {error}") from error
    raise InvalidValue(
        f"{path.name} does not specify its preprocessing: export it with edgecache-encoder, "
        f"or put the model's {PREPROCESSOR_CONFIG} beside it"
    )


def _parse_settings(settings: dict[str, Any], directory: Path, graph: OnnxGraph) -> Preprocessing:
    """Complete `settings` from their class. If that is unknown or does not suit the graph, take them as written."""
    class_name = ""
    with suppress(InvalidValue):
        class_name = find_class_name(settings, directory)
        preprocessing = parse_with_defaults(settings, class_name)
        if "resample" not in settings or _accepts(graph, preprocessing):
            return preprocessing
    if not class_name and "resample" not in settings:  # As in the files of the original ViT models.
        _log.warning(
            "the image processor in %s names neither its class nor a resample filter, so images are resized "
            'bilinearly. Add "resample": 2 to confirm that, or 3 for bicubic.',
            directory,
        )
        return parse_preprocessing(settings | {"resample": BILINEAR})
    return parse_preprocessing(settings)


def _accepts(graph: OnnxGraph, preprocessing: Preprocessing) -> bool:
    expected = (1, 3, preprocessing.height, preprocessing.width)
    _, shape = graph.inputs[0]
    return len(shape) == 4 and all(not isinstance(a, int) or a == b for a, b in zip(shape, expected, strict=True))


def _log_output(path: Path, graph: OnnxGraph, output: int, shape: tuple[int, int]) -> None:
    name = graph.outputs[output]
    _log.info("%s: caching the output %a as features of shape %d × %d", path.name, name, *shape)
    if len(graph.outputs) > 1:
        _log.warning(
            "%s has several outputs (%s), and only %a is cached. To cache another, export it as 'features'.",
            path.name,
            ", ".join(graph.outputs),
            name,
        )


def _find_feature_output(graph: OnnxGraph) -> int:
    """Return the index of the output with a known feature name, or 0 if there is none.

    Raises `InvalidValue` unless the graph has exactly one input.
    """
    if len(graph.inputs) != 1:
        raise InvalidValue(f"inputs {', '.join(name for name, _ in graph.inputs)}: expected a single pixel input")
    return next((graph.outputs.index(name) for name in _FEATURE_OUTPUTS if name in graph.outputs), 0)


def _probe_shape(tower: Any, graph: OnnxGraph, preprocessing: Preprocessing) -> tuple[int, int]:
    """Run a blank image and return the (tokens, dim) of the output. Raises `InvalidValue` if the model is unusable."""
    expected = (1, 3, preprocessing.height, preprocessing.width)
    name, shape = graph.inputs[0]
    if not _accepts(graph, preprocessing):
        raise InvalidValue(f"its input {name} has shape {shape}, expected {list(expected)}")
    try:
        result = tower(np.zeros(expected, np.float32))
    except Exception as error:  # ONNX Runtime's exceptions have no common base class.
        raise InvalidValue(f"the model cannot encode an image of {expected[3]} × {expected[2]}: {error}") from error
    if result.ndim != 3 or result.shape[0] != 1 or not np.isfinite(result).all():
        raise InvalidValue(
            f"for a blank image the model returns {_describe_output(result)}, expected finite (1, tokens, dim)"
        )
    return result.shape[1], result.shape[2]


def _describe_output(result: Array) -> str:
    """Describe an output's shape and any non-finite values for an error message."""
    finite = "" if np.isfinite(result).all() else ", not all of them finite"
    return f"values of shape {result.shape}{finite}"
