"""Reduces an image's tokens to the single embedding that `/v1/embeddings` returns and similarity search compares.

The rule depends only on the encoder's identity, so clients and nodes without the model can apply it to stored features.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal

import numpy as np

from .errors import InvalidValue

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from .keys import EncoderIdentity
    from .payload import Payload

Pooling = Literal["mean", "model"]
"""`mean` averages all tokens. `model` is the model's own pooled output, which is stored as the first token."""

DINOV2_SMALL, SIGLIP_BASE, SIGLIP2_BASE = PRESET_NAMES = "dinov2-small", "siglip-base", "siglip2-base"
TEXT_PRESET_NAMES = SIGLIP_BASE, SIGLIP2_BASE
_DINOV2_PREFIXES = "hf:facebook/dinov2-", "int8:facebook/dinov2-"  # DINOv2's pooled output is its class token.


def resolve_pooling(encoder: EncoderIdentity, tokens: int, requested: str | None = None) -> Pooling:
    """Return the pooling for features of `encoder` with `tokens` rows. Only presets default to `model`.

    Raises:
        InvalidValue: If `requested` is unknown, or the features do not contain the model's pooled output.
    """
    if requested not in (None, "mean", "model"):
        raise InvalidValue(f"pooling {requested!a:.40}: expected mean or model")
    if requested == "mean":
        return "mean"
    if encoder.name in PRESET_NAMES and not encoder.is_declared:
        return "model"
    if requested is None or tokens == 1:  # A single token is its own mean.
        return "mean"
    if encoder.name.startswith(_DINOV2_PREFIXES) and not encoder.is_declared and "+pyramid" not in encoder.version:
        return "model"
    raise InvalidValue(
        f"pooling 'model': the features of {encoder.name} do not include a pooled output. "
        "Use mean pooling, or run the model as hf:ID?output=pooled or int8:ID?output=pooled."
    )


def get_text_shape(encoder: EncoderIdentity, image_shape: tuple[int, int]) -> tuple[int, int]:
    """Return the shape of a text's features. In the SigLIP presets, a text has a pooled output but no patch tokens."""
    return (1, image_shape[1]) if encoder.name in TEXT_PRESET_NAMES and not encoder.is_declared else image_shape


def pool_payload(payload: Payload, pooling: Pooling) -> NDArray[np.float32]:
    """Return the unnormalized embedding (dim,) of a stored entry."""
    return payload.mean() if pooling == "mean" else pool_array(payload.body().rows(0, 1), pooling)


def pool_array(features: NDArray[np.floating], pooling: Pooling) -> NDArray[np.float32]:
    """Return the unnormalized embedding (dim,) of `features` (tokens, dim)."""
    return np.array(features.mean(axis=0, dtype=np.float64) if pooling == "mean" else features[0], np.float32)


def normalize(vectors: NDArray[np.float32]) -> NDArray[np.float32]:
    """Scale `vectors` (..., dim) to unit length. A zero vector stays zero, so its similarity to everything is 0."""
    energies = np.einsum("...i,...i->...", vectors, vectors)
    if not energies.size or (energies.min() > 1e-30 and energies.max() < 1e30):
        return np.asarray(np.einsum("...i,...->...i", vectors, 1 / np.sqrt(energies)), np.float32)
    lengths = np.linalg.norm(vectors.astype(np.float64), axis=-1, keepdims=True)  # The squares exceed float32's range.
    return np.asarray(vectors / np.where(lengths > 0, lengths, 1), np.float32)
