"""What a simulation's `model` setting means: the size of an entry, and whose inference time applies."""

from __future__ import annotations

import re
from typing import NamedTuple

from ...common.command_line import suggest_closest
from ...node.daemon.user_settings.parsers import parse_size
from ...protocol.codecs import Codec
from ...protocol.errors import InvalidValue
from .devices import MODELS
from .modeled import HEADER_BYTES, shape_of_size

DEFAULT_MODEL = "vit-b16"
POOLED = "?output=pooled"
POOLED_MODELS = tuple(preset + POOLED for preset in ("dinov2-small", "siglip-base", "siglip2-base"))
NAMES = (*MODELS, *POOLED_MODELS)
ENTRY_BYTES_MIN = 256
ENTRY_BYTES_MAX = 64 * 1024 * 1024  # Generating features of this size takes a gigabyte.
_SIZE = re.compile(r"\d{1,12}(\.\d+)? ?([kmg]i?)?b?", re.ASCII | re.IGNORECASE)


class ModelProfile(NamedTuple):
    """The figures that a simulation takes from its model."""

    timed_as: str
    """The key of its inference time in a device profile."""
    shape: tuple[int, int]
    """The (tokens, dim) of INT8 features that are as large as the model's."""

    @property
    def payload_bytes(self) -> int:
        return HEADER_BYTES + Codec.INT8.body_bytes(*self.shape)


def is_size(model: str) -> bool:
    """Return whether `model` is a plain entry size, such as 2KiB, rather than a name."""
    return _SIZE.fullmatch(model) is not None


def get_model(model: str) -> ModelProfile:
    """Return the profile of a model, a pooled preset or a plain size. Raises `InvalidValue` for anything else."""
    if model in MODELS:
        return ModelProfile(model, MODELS[model])
    if model in POOLED_MODELS:
        preset = model.removesuffix(POOLED)
        # A single vector must keep a cosine of 0.9999, which often takes 16 bits.
        return ModelProfile(preset, shape_of_size(HEADER_BYTES + Codec.FLOAT16.body_bytes(1, MODELS[preset][1])))
    if not is_size(model):
        raise InvalidValue(
            f"unknown model {model!r}; choose from {', '.join(NAMES)}, or an entry size such as 2KiB"
            f"{suggest_closest(model, NAMES)}"
        )
    if not ENTRY_BYTES_MIN <= (size_bytes := parse_size(model)) <= ENTRY_BYTES_MAX:
        raise InvalidValue(
            f"model {model}: expected an entry size from {ENTRY_BYTES_MIN}B to {ENTRY_BYTES_MAX >> 20}MiB"
        )
    return ModelProfile(DEFAULT_MODEL, shape_of_size(size_bytes))
