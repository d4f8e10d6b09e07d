"""`vision_cache(model)`: a cache that mlx-vlm consults before running its vision tower.

    generate(model, processor, prompt, image=photos, vision_cache=vision_cache(model))

mlx-vlm derives a key from a call's preprocessed pixels, passes it to `get` and uses the result without validation. Only
a few model types call `put`. For the others, the features are intercepted where they are merged with the text.
"""

from __future__ import annotations

import dataclasses
import hashlib
import inspect
import json
import logging
import math
import time
from typing import TYPE_CHECKING, Any, Final

import numpy as np

from ...protocol.errors import InvalidValue
from ...protocol.input_tensor import FloatType, InputTensor
from .model_cache import AdaptiveTimeout, ModelCache

if TYPE_CHECKING:
    from ..sync import SyncClient

# The method of each model type that merges `image_features` into the prompt. Qwen3-VL is excluded because mlx-vlm omits
# its deepstack layers when features come from a cache, which changes the output.
_MERGE_METHODS: Final = {
    "gemma3": "prepare_inputs_for_multimodal",
    "paligemma": "_prepare_inputs_for_multimodal",
    "qwen2_5_vl": "merge_input_ids_with_image_features",
    "qwen2_vl": "merge_input_ids_with_image_features",
    "smolvlm": "_prepare_inputs_for_multimodal",
}

_log = logging.getLogger(__name__)


def vision_cache(model: Any, *, client: SyncClient | None = None, exact: bool = True) -> VisionCache:
    """Return a cluster-wide feature cache to pass as mlx-vlm's `vision_cache=` argument.

    If no node is reachable, the model works as before. Create a new cache whenever the weights change.

    Args:
        model: A model returned by `mlx_vlm.load`.
        client: The client to use. By default, the node is located as by `SyncClient()`.
        exact: Store features losslessly. If False, they are quantized to 8 bits and take half the space.

    Raises:
        InvalidValue: If `model` is not an mlx-vlm model.
    """
    if not type(model).__module__.startswith("mlx_vlm."):
        raise InvalidValue(f"model of type {type(model).__name__}: expected a model returned by mlx_vlm.load")
    return VisionCache(model, ModelCache(client, exact=exact))


class VisionCache:
    """Implements mlx-vlm's vision cache interface. Create one with `vision_cache`."""

    def __init__(self, model: Any, cache: ModelCache) -> None:
        model_type = model.config.model_type
        self._encoder, self._version = f"mlx-vlm:{model_type}", _fingerprint_model(model)
        self._cache = cache
        self._missed_key, self._missed_at = "", 0.0
        self._timeout = AdaptiveTimeout()  # Every call counts as size 1.
        self._captured_features: Any = None
        self._is_supported = (
            model_type in _MERGE_METHODS or hasattr(model, "encode_image") or hasattr(model, "encode_images")
        )
        if model_type in _MERGE_METHODS:
            self._install_hooks(model, _MERGE_METHODS[model_type])
        elif not self._is_supported:
            _log.warning(
                "%s runs its vision tower for every image; supported model types: %s",
                model_type,
                ", ".join(_MERGE_METHODS),
            )

    def get(self, key: str) -> Any:
        """Return the cached features for mlx-vlm's image `key` as an MLX array, or None on a miss."""
        import mlx.core as mx

        digest = _hash_key(key)
        if self._is_supported and self._cache.probe_node():
            found = self._cache.get([digest], self._encoder, self._version, self._timeout.timeout_s(1)).get(digest)
            if found is not None:
                shape = [int(side) for side in str(found.note.get("shape")).split() if side.isdecimal()]
                if math.prod(shape) == found.array.size:
                    return mx.array(found.array).astype(getattr(mx, found.dtype)).reshape(shape)
        self._missed_key, self._missed_at = key, time.monotonic()
        return None

    def put(self, key: str, features: Any) -> None:
        """Store the vision tower's output under `key` in the background."""
        import mlx.core as mx

        if not isinstance(features, mx.array):  # Lists with one array per image are not cached.
            return
        rows = features.reshape(-1, features.shape[-1])
        if rows.dtype == mx.bfloat16:  # NumPy has no bfloat16.
            tensor = InputTensor.from_array(np.array(rows.view(mx.uint16)), FloatType.BFLOAT16)
        else:
            tensor = InputTensor.from_array(np.array(rows))
        if key == self._missed_key:
            self._timeout.record(1, time.monotonic() - self._missed_at)
        metadata = {"shape": " ".join(map(str, features.shape))}
        self._cache.put({_hash_key(key): tensor}, self._encoder, self._version, metadata)

    def _install_hooks(self, model: Any, merge_method: str) -> None:
        """Patch `model` so that, after a miss, the features passed to `merge_method` are stored in the cache."""
        from mlx_vlm.vision_cache import processed_image_key

        embed, merge = model.get_input_embeddings, getattr(model, merge_method)
        signature = inspect.signature(merge)

        def capture_and_merge(*args: Any, **kwargs: Any) -> Any:
            self._captured_features = signature.bind(*args, **kwargs).arguments["image_features"]
            return merge(*args, **kwargs)

        def embed_and_store(input_ids: Any, pixel_values: Any = None, **kwargs: Any) -> Any:
            missed_key, self._missed_key = self._missed_key, ""
            self._captured_features = None
            embeddings = embed(input_ids, pixel_values, **kwargs)
            # The call that missed may have been aborted, so verify that these are the same images.
            if (
                missed_key
                and self._captured_features is not None
                and processed_image_key(pixel_values, **kwargs) == missed_key
            ):
                self._missed_key = missed_key
                self.put(missed_key, self._captured_features)
            self._missed_key, self._captured_features = "", None
            return embeddings

        setattr(model, merge_method, capture_and_merge)
        model.get_input_embeddings = embed_and_store


def _hash_key(key: str) -> bytes:
    """Return the cache digest for an mlx-vlm image key."""
    return hashlib.sha256(key.encode()).digest()


def _fingerprint_model(model: Any) -> str:
    """Return a hex SHA-256 of the mlx-vlm release, the model's configuration and its in-memory vision weights."""
    import mlx.core as mx
    import mlx_vlm
    from mlx.utils import tree_flatten

    options = {name: value for name, value in dataclasses.asdict(model.config).items() if name != "text_config"}
    text = json.dumps(options, sort_keys=True, default=str)
    hasher = hashlib.sha256(f"{mlx_vlm.__version__} {type(model).__module__} {text}\0".encode())
    for name, weight in sorted(tree_flatten(model.parameters())):
        if not name.startswith("language_model."):
            hasher.update(f"{name} {weight.dtype} {weight.shape}\0".encode())
            hasher.update(np.array(weight.reshape(-1).view(mx.uint8)).data)
    return hasher.hexdigest()
