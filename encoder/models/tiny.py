"""The bundled `edgecache/tiny` encoder, a vision transformer small enough for any device."""

from __future__ import annotations

from pathlib import Path

from ..spec import TINY_PREPROCESSING, TINY_WEIGHTS, describe_tiny
from .torch_encoder import TorchEncoder
from .vit_file import deserialize_model


def load(path: Path = TINY_WEIGHTS) -> TorchEncoder:
    """Load the bundled encoder with the weights at `path`. Raises `InvalidValue` if the weights are invalid."""
    weights = path.read_bytes()  # Read once, so that the fingerprint matches the loaded weights.
    return TorchEncoder(describe_tiny(weights), TINY_PREPROCESSING, deserialize_model(weights))
