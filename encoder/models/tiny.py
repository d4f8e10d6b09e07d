"""The bundled `edgecache/tiny` encoder, a vision transformer small enough for any device."""

from __future__ import annotations

from pathlib import Path

from ..spec import TINY_PREPROCESSING, TINY_WEIGHTS, tiny_description
from .torch_encoder import TorchEncoder
from .vit_file import model_of


def load(path: Path = TINY_WEIGHTS) -> TorchEncoder:
    """Load the bundled encoder with the weights at `path`. Raises `InvalidValue` if the weights are invalid."""
    weights = path.read_bytes()  # Read once, so that the fingerprint matches the loaded weights.
    return TorchEncoder(tiny_description(weights), TINY_PREPROCESSING, model_of(weights))
