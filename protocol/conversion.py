"""Linear maps that convert one encoder's features to another's, fitted on images encoded by both.

After an upgrade, nodes would otherwise re-encode every image. If the two versions are similar, mapping the old tokens
approximates the new encoder's output in a thousandth of the time. The fit measures fidelity on held-out images, and
converted features report that fidelity. A. Hu et al., "Feature adaptation for embedding compatibility" (CVPR 2020), is
one of many methods that upgrade stored features without their images; a linear map is the simplest.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import safetensors
import safetensors.numpy
from numpy.typing import NDArray

from .errors import InvalidValue
from .keys import EncoderIdentity

FILE_BYTES_MAX = 256 * 1024 * 1024
PAIRS_MIN = 8

_FORMAT = "1"


@dataclass(frozen=True, slots=True, eq=False)
class Conversion:
    """An affine map: `source` features `@ weight + bias` approximate the `target` features of the same image."""

    source: EncoderIdentity
    target: EncoderIdentity
    weight: NDArray[np.float32]  # (dim of source, dim of target)
    bias: NDArray[np.float32]  # (dim of target,)
    fidelity: float
    """The lowest cosine similarity between converted and actual `target` features on the held-out images."""
    fidelity_mean: float
    pairs: int
    """The number of held-out images."""

    def __post_init__(self) -> None:
        if self.source == self.target:
            raise InvalidValue(f"cannot convert {self.source} to itself")
        if self.weight.ndim != 2 or self.bias.shape != self.weight.shape[1:]:
            raise InvalidValue(f"conversion has mismatched shapes {self.weight.shape} and {self.bias.shape}")
        if not (np.isfinite(self.weight).all() and np.isfinite(self.bias).all()):
            raise InvalidValue("a conversion weight is NaN or infinite")
        if not -1.0 <= self.fidelity <= self.fidelity_mean <= 1.0:
            raise InvalidValue(f"invalid conversion fidelity {self.fidelity} with mean {self.fidelity_mean}")
        if self.pairs < PAIRS_MIN:
            raise InvalidValue(f"conversion was measured on {self.pairs} images, at least {PAIRS_MIN} are required")

    def apply(self, tokens: NDArray[np.float32]) -> NDArray[np.float32]:
        """Convert `source` features to (tokens, target dim). Raises `InvalidValue` if the input shape is wrong."""
        if tokens.ndim != 2 or tokens.shape[1] != len(self.weight):
            raise InvalidValue(f"features of shape {tokens.shape}: {self.source} produces (tokens, {len(self.weight)})")
        converted: NDArray[np.float32] = tokens @ self.weight + self.bias
        return converted


def save(conversion: Conversion, path: Path) -> None:
    """Write `conversion` to a safetensors file. Raises `OSError` on failure."""
    metadata = {
        "format": _FORMAT,
        **_identity_to_metadata("source", conversion.source),
        **_identity_to_metadata("target", conversion.target),
        "fidelity": repr(conversion.fidelity),
        "fidelity_mean": repr(conversion.fidelity_mean),
        "pairs": str(conversion.pairs),
    }
    safetensors.numpy.save_file({"weight": conversion.weight, "bias": conversion.bias}, path, metadata)


def load(path: Path) -> Conversion:
    """Load a conversion written by `save`. Raises `InvalidValue` if the file is unreadable or invalid."""
    try:
        if path.stat().st_size > FILE_BYTES_MAX:
            raise InvalidValue(f"conversion {path}: more than {FILE_BYTES_MAX} bytes")
        with safetensors.safe_open(path, "numpy") as file:
            metadata = file.metadata() or {}
            weight, bias = file.get_tensor("weight"), file.get_tensor("bias")
        if metadata["format"] != _FORMAT:
            raise InvalidValue(f"conversion {path}: of format {metadata['format'][:20]!a}, expected {_FORMAT}")
        if weight.dtype != np.float32 or bias.dtype != np.float32:
            raise InvalidValue(f"conversion {path}: of type {weight.dtype}, expected float32")
        return Conversion(
            _identity_from_metadata("source", metadata),
            _identity_from_metadata("target", metadata),
            weight,
            bias,
            _parse_fidelity(metadata["fidelity"]),
            _parse_fidelity(metadata["fidelity_mean"]),
            int(metadata["pairs"]),
        )
    except InvalidValue:
        raise
    except OSError as error:
        raise InvalidValue(f"conversion {path}: {error.strerror or error}") from None
    except (safetensors.SafetensorError, KeyError, ValueError) as error:
        raise InvalidValue(f"conversion {path}: not a file written by edgecache-encoder fit: {error}") from None


def _identity_to_metadata(role: str, identity: EncoderIdentity) -> dict[str, str]:
    return {
        f"{role}_name": identity.name,
        f"{role}_version": identity.version,
        f"{role}_fingerprint": identity.fingerprint.hex(),
    }


def _identity_from_metadata(role: str, metadata: dict[str, str]) -> EncoderIdentity:
    fingerprint = bytes.fromhex(metadata[f"{role}_fingerprint"])
    return EncoderIdentity(metadata[f"{role}_name"], metadata[f"{role}_version"], fingerprint)


def _parse_fidelity(text: str) -> float:
    number = float(text)
    if not math.isfinite(number):
        raise ValueError(f"{text} is not a valid fidelity")
    return number
