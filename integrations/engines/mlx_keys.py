"""Builds the cache keys for mlx-vlm: a digest of the image inputs and a fingerprint of the vision tower."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import numpy as np
import xxhash

from ...client.call_keys.hashing import Unhashable, hash_value, sort_keys

# Code from these packages is identified by its name and their releases.
_KNOWN_PACKAGES: Final = {"mlx", "mlx_lm", "mlx_vlm"}
_TEXT_INPUTS: Final = {"attention_mask", "input_ids", "mask", "mm_token_type_ids", "position_ids", "token_type_ids"}


class ImageKey(str):
    """mlx-vlm's own key for a call's images, extended with a digest of all their inputs.

    Its own key has only 64 bits, and omits inputs such as LFM2-VL's `spatial_shapes`.
    """

    digest: bytes | None = None
    """None if an input cannot be hashed."""


def install_image_keys() -> Callable[..., ImageKey]:
    """Make mlx-vlm pass an `ImageKey` to its caches, and return the function that builds one.

    Raises `Unhashable` if this release identifies images by their paths.
    """
    original: Any = getattr(sys.modules.get("mlx_vlm.vision_cache"), "processed_image_key", None)
    if original is None:
        release = sys.modules["mlx_vlm"].__version__
        raise Unhashable(f"mlx-vlm {release} identifies images by path instead of content; use 0.7.12 or later")

    def build_key(*args: Any, **kwargs: Any) -> ImageKey:
        key = ImageKey(original(*args, **kwargs))
        arrays = {name: value for name, value in kwargs.items() if name not in _TEXT_INPUTS and _has_array(value)}
        with suppress(Unhashable):
            key.digest = hash_value([str(key), args, sort_keys(arrays)], reduce=_describe)
        return key

    replacement = original if original.__module__ == __name__ else build_key
    for name, module in list(sys.modules.items()):
        if name.startswith("mlx_vlm.") and vars(module).get("processed_image_key") is original:
            vars(module)["processed_image_key"] = replacement
    return replacement


class TowerFingerprint:
    """Identifies everything in a model except its language model: weights, layers, attributes and configuration."""

    def __init__(self, model: Any) -> None:
        self._model = model
        self._last = b"", ""

    def compute(self) -> str:
        """Return the current hex SHA-256, recomputing it only if a fast checksum has changed. Raises `Unhashable`."""
        model = self._model
        layers = _describe_module(model, "language_model") if isinstance(model, dict) else model.parameters()
        releases = [getattr(sys.modules.get(name), "__version__", None) for name in ("mlx.core", "mlx_vlm")]
        state = [releases, type(model).__module__, model.config, layers]
        last, checksum = self._last, hash_value(state, reduce=_describe, algorithm=xxhash.xxh3_128)
        if checksum != last[0]:
            last = self._last = checksum, hash_value(state, reduce=_describe).hex()
        return last[1]


def _has_array(value: Any) -> bool:
    return any(map(_has_array, value)) if isinstance(value, list | tuple) else hasattr(value, "dtype")


def _describe(value: Any) -> object:
    """Describe MLX's arrays, modules and functions for the hasher."""
    mx = sys.modules["mlx.core"]
    if isinstance(value, mx.array):
        return str(value.dtype), value.shape, np.asarray(value.reshape(-1).view(mx.uint8))
    if isinstance(value, dict) and hasattr(value, "parameters"):
        return _describe_module(value)
    if type(value).__module__ == "mlx.core" and type(value).__name__ == "Dtype":
        return str(value)
    return _describe_code(value) if callable(value) else NotImplemented


def _describe_module(module: Any, skipped_child: str = "") -> object:
    """An MLX module is a dict of its arrays and children, and keeps other attributes in `__dict__`."""
    classes = [cls for cls in type(module).__mro__ if cls.__module__ not in ("builtins", "mlx.nn.layers.base")]
    methods = [method for cls in classes for method in vars(cls).values() if inspect.isfunction(method)]
    return methods, sort_keys({name: value for name, value in (module | vars(module)).items() if name != skipped_child})


def _describe_code(code: Any) -> object:
    while hasattr(code, "_edgecache_original") and code.__globals__.get("__package__") == __package__:
        code = vars(code)["_edgecache_original"]
    # `functools.wraps` copies `__module__`, but not the globals.
    home = getattr(code, "__globals__", {}).get("__name__") or getattr(code, "__module__", None)
    if str(home).partition(".")[0] not in _KNOWN_PACKAGES or not hasattr(code, "__qualname__"):
        raise Unhashable(f"the vision tower runs code from {home}")
    return home, code.__qualname__
