"""What a simulation's `model` setting means: the size of an entry, and whose inference time applies."""

from __future__ import annotations

import re
from typing import NamedTuple

from ...common.command_line import suggest_closest
from ...encoder.spec import PROFILE_SUFFIX, TINY, Spec
from ...encoder.workbench import model_cost
from ...node.daemon.user_settings.parsers import parse_size
from ...protocol.codecs import Codec
from ...protocol.errors import InvalidValue
from ...protocol.pooling import DINOV2_SMALL
from .devices import MODELS
from .modeled import HEADER_BYTES, shape_of_size

DEFAULT_MODEL = "vit-b16"
POOLED = "?output=pooled"
POOLED_MODELS = tuple(preset + POOLED for preset in ("dinov2-small", "siglip-base", "siglip2-base"))
NAMES = (*MODELS, *POOLED_MODELS)
ENTRY_BYTES_MIN = model_cost.ENTRY_BYTES_MIN
ENTRY_BYTES_MAX = model_cost.ENTRY_BYTES_MAX
UNKNOWN_TIME = (
    f"the inference time is unknown, so that of {DEFAULT_MODEL} applies; pass --encode-ms with the time from "
    "`edgecache-encoder bench`, or --model int8:DIRECTORY for an estimate"
)
_SIZE = re.compile(r"\d{1,12}(\.\d+)? ?([kmg]i?)?b?", re.ASCII | re.IGNORECASE)


class ModelProfile(NamedTuple):
    """The figures that a simulation takes from its model."""

    timed_as: str
    """The key of its inference time in a device profile."""
    shape: tuple[int, int]
    """The (tokens, dim) of INT8 features that are as large as the model's."""
    relative_work: float | None = None
    """For a user's own model, its arithmetic divided by that of `timed_as`."""

    @property
    def payload_bytes(self) -> int:
        return HEADER_BYTES + Codec.INT8.body_bytes(*self.shape)


def is_size(model: str) -> bool:
    """Return whether `model` is a plain entry size, such as 2KiB, rather than a name."""
    return _SIZE.fullmatch(model) is not None


def get_model(model: str) -> ModelProfile:
    """Return the profile of a model, a pooled preset, `int8:DIRECTORY` or a size, or raise `InvalidValue`."""
    if model in MODELS:
        return ModelProfile(model, MODELS[model])
    if model in POOLED_MODELS:
        preset = model.removesuffix(POOLED)
        return ModelProfile(preset, _shape_of_embedding(MODELS[preset][1]))
    if ":" in model or model == TINY or model.endswith(PROFILE_SUFFIX):
        return _read_own_model(model)
    if not is_size(model):
        raise InvalidValue(
            f"unknown model {model!r}; choose from {', '.join(NAMES)}, int8:DIRECTORY, or an entry size such as 2KiB"
            f"{suggest_closest(model, NAMES)}"
        )
    if not ENTRY_BYTES_MIN <= (size_bytes := parse_size(model)) <= ENTRY_BYTES_MAX:
        raise InvalidValue(
            f"model {model}: expected an entry size from {ENTRY_BYTES_MIN}B to {ENTRY_BYTES_MAX >> 20}MiB"
        )
    return ModelProfile(DEFAULT_MODEL, shape_of_size(size_bytes))


def _read_own_model(model: str) -> ModelProfile:
    spec = Spec.parse(model)
    try:
        shape, relative_work = model_cost.read_model_cost(spec)
    except InvalidValue as error:
        raise InvalidValue(
            f"model {model}: {str(error).rstrip('.')}. For any model that a node runs, "
            "`edgecache-encoder bench` prints the values of --model and --encode-ms."
        ) from error
    if spec.output:
        shape = _shape_of_embedding(shape[1])
    return ModelProfile(DINOV2_SMALL, shape, relative_work)


def _shape_of_embedding(dim: int) -> tuple[int, int]:
    """A single vector must keep a cosine of 0.9999, which often takes 16 bits."""
    return shape_of_size(max(ENTRY_BYTES_MIN, HEADER_BYTES + Codec.FLOAT16.body_bytes(1, dim)))
