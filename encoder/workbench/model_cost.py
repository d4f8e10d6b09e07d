"""What an image costs with an `int8:` model, according to its settings. The simulator reads this without any extra."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from ...protocol.errors import InvalidValue
from ..images.processor_config import PREPROCESSOR_CONFIG, PROCESSOR_CONFIG, read_preprocessing, read_settings
from ..native.checkpoint import detect_family, parse_shape, read_config
from ..native.layers import WIDTH_MAX
from ..native.plan import Plan
from ..native.recipes import FLOAT32
from ..native.shape import VitShape
from ..spec import Kind, Spec

# The entry sizes that the simulator accepts. Generating features of the largest size takes a gigabyte.
ENTRY_BYTES_MIN = 256
ENTRY_BYTES_MAX = 64 * 1024 * 1024
_CLIP_PROJECTION_DIM = 512  # The default in transformers.
_DINOV2_SMALL = VitShape(image_side=224, stem=(), patch_side=14, dim=384, depth=12, heads=6, class_tokens=1)


class ModelCost(NamedTuple):
    shape: tuple[int, int]
    """The (tokens, dim) of the features."""
    relative_work: float
    """The multiplications of a forward pass, divided by those of `dinov2-small`."""


def read_model_cost(spec: Spec) -> ModelCost:
    """Return the cost of `int8:DIRECTORY`. Raises `InvalidValue` for any other spec, or for unusable settings."""
    if spec.kind is not Kind.INT8:
        raise InvalidValue("only int8:DIRECTORY can be estimated")
    if not os.path.isdir(spec.source):
        raise InvalidValue(f"expected a directory with config.json and {PREPROCESSOR_CONFIG}")
    try:
        plan, config = _read_plan(Path(spec.source))
    except InvalidValue:
        raise
    except (OSError, TypeError, ValueError, LookupError, OverflowError) as error:
        raise InvalidValue(f"its settings cannot be read: {error}") from error
    tokens = plan.tokens
    width = plan.shape.dim
    if spec.output:
        tokens = 1
        width = _read_embedding_width(config, width, is_projected=spec.is_projected)
    if tokens * width > ENTRY_BYTES_MAX:
        raise InvalidValue(f"its features of {tokens} × {width} exceed the limit of {ENTRY_BYTES_MAX >> 20} MiB")
    preset = FLOAT32.make_plan(_DINOV2_SMALL, _DINOV2_SMALL.image_side, _DINOV2_SMALL.image_side)
    return ModelCost((tokens, width), _count_multiplications(plan) / _count_multiplications(preset))


def _read_plan(directory: Path) -> tuple[Plan, dict[str, Any]]:
    config = read_config(directory)
    shape = parse_shape(config)
    if read_settings(directory / PROCESSOR_CONFIG) is None and not (directory / PREPROCESSOR_CONFIG).is_file():
        raise InvalidValue(f"it lacks {PREPROCESSOR_CONFIG}, which sets the image size: copy it from the base model")
    preprocessing = read_preprocessing(directory)
    return FLOAT32.make_plan(shape, preprocessing.height, preprocessing.width), config


def _read_embedding_width(config: Mapping[str, Any], dim: int, *, is_projected: bool) -> int:
    family = detect_family(config)
    if not is_projected:
        width = config.get("pooler_output_size") or dim
    elif family.startswith("clip"):
        width = config.get("projection_dim", _CLIP_PROJECTION_DIM)
    elif family == "siglip":
        width = dim
    else:
        raise InvalidValue(f"a model of type {family!a} has no projection: use ?output=pooled")
    if not isinstance(width, int) or not 1 <= width <= WIDTH_MAX:
        raise InvalidValue(f"its embedding has a width of {width!a:.40}, expected an integer from 1 to {WIDTH_MAX}")
    return width


def _count_multiplications(plan: Plan) -> int:
    linear = sum(layer.inputs * layer.outputs for layer in plan.list_layers())
    attention = 2 * plan.shape.depth * plan.tokens * plan.shape.dim  # The scores, and the weighted sum of the values.
    return plan.tokens * (linear + attention)
