"""`vision_cache(model)`: a cache that mlx-vlm consults before running its vision tower.

    generate(model, processor, prompt, image=photos, vision_cache=vision_cache(model))

mlx-vlm derives a key from a call's preprocessed pixels, passes it to `get` and uses the result without validation. Only
a few model types call `put`. For the others, the features are intercepted where they are merged with the text.
"""

from __future__ import annotations

import inspect
import math
import os
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

import msgspec
import numpy as np

from ...client.call_keys.hashing import Unhashable, hash_value
from ...client.read_through.lookup_budget import AdaptiveTimeout
from ...compat.pickled_paths import pickled_as
from ...protocol.errors import InvalidValue
from ...protocol.input_tensor import FloatType, InputTensor
from ...protocol.monitoring import compute_note
from ..model_cache import ModelCache
from .mlx_keys import ImageKey, TowerFingerprint, install_image_keys

if TYPE_CHECKING:
    from ...client.sync import SyncClient
    from ...protocol.features import Features

# The method of each model type that merges `image_features` into the prompt. Qwen3-VL is excluded because mlx-vlm omits
# its deepstack layers when features come from a cache, which changes the output.
_MERGE_METHODS: Final = {
    "gemma3": "prepare_inputs_for_multimodal",
    "paligemma": "_prepare_inputs_for_multimodal",
    "qwen2_5_vl": "merge_input_ids_with_image_features",
    "qwen2_vl": "merge_input_ids_with_image_features",
    "smolvlm": "_prepare_inputs_for_multimodal",
}


@pickled_as("edgecache")
def vision_cache(model: Any, *, client: SyncClient | None = None, exact: bool = True) -> VisionCache:
    """Return a cluster-wide feature cache to pass as mlx-vlm's `vision_cache=` argument.

    If no node is reachable, the model works as before.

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


class _Layout(NamedTuple):
    """How the rows of a cache entry divide into the arrays that mlx-vlm expects."""

    container: Literal["array", "list", "tuple"]
    shapes: list[list[int]]
    compute_s: float


@pickled_as("edgecache")
class VisionCache:
    """Implements mlx-vlm's vision cache interface. Create one with `vision_cache`."""

    def __init__(self, model: Any, cache: ModelCache) -> None:
        model_type = model.config.model_type
        self._encoder, self._fingerprint = f"mlx-vlm:{model_type}", TowerFingerprint(model)
        self._edgecache = cache
        self._salt = os.urandom(16)
        self._missed_key: object = None
        self._missed_at = 0.0
        self._timeout = AdaptiveTimeout()  # Every call counts as size 1.
        self._disabled_reason: str | None = None
        try:
            self._build_key = install_image_keys()
        except Unhashable as reason:
            self._disabled_reason = str(reason)
            return
        if model_type in _MERGE_METHODS:
            self._install_hooks(model, _MERGE_METHODS[model_type])
        elif not hasattr(model, "encode_image") and not hasattr(model, "encode_images"):
            self._disabled_reason = (
                f"{model_type} runs its vision tower for every image; supported model types: "
                + ", ".join(_MERGE_METHODS)
            )

    def get(self, key: object) -> Any:
        """Return the cached array or list of arrays for mlx-vlm's image `key`, or None on a miss."""
        cache, started = self._edgecache, time.monotonic()
        self._missed_key = None
        if (address := self._locate(key)) is None:
            return None
        digest, version = address
        found = cache.get([digest], self._encoder, version, self._timeout.create_budget(1)).get(digest)
        if found is not None and (layout := _read_layout(found)) is not None:
            cache.statistics.record_hits(1, layout.compute_s - (time.monotonic() - started))
            return _split_rows(found, layout)
        cache.statistics.record_misses(1)
        self._missed_key, self._missed_at = key, time.monotonic()
        return None

    def put(self, key: object, features: Any) -> None:
        """Store the vision tower's output, an array or a list of arrays, under `key` in the background."""
        if (address := self._locate(key)) is None:
            return
        container: Any = type(features).__name__ if type(features) in (list, tuple) else "array"
        arrays = [features] if container == "array" else features
        if (rows := _join_rows(arrays)) is None:
            self._edgecache.statistics.record_bypass("the features are not float arrays of one width and dtype")
            return
        compute_s = 0.0
        if key == self._missed_key:
            compute_s = time.monotonic() - self._missed_at
            self._timeout.record(1, compute_s)
        layout = _Layout(container, [array.shape for array in arrays], compute_s)
        digest, version = address
        note = {"layout": msgspec.json.encode(layout).decode(), **compute_note(compute_s)}
        self._edgecache.put({digest: rows}, self._encoder, version, note)

    def _locate(self, key: object) -> tuple[bytes, str] | None:
        """Return the digest and encoder version for `key`, or record why the cache is bypassed and return None."""
        try:
            if self._disabled_reason:
                raise Unhashable(self._disabled_reason)
            if not self._edgecache.probe_node():
                return None
            # A key that we did not build may mean other images elsewhere, so it is private to this cache.
            digest = key.digest if isinstance(key, ImageKey) else hash_value([self._salt, key])
            if digest is None:
                raise Unhashable("an image input has an unsupported type")
            return digest, self._fingerprint.compute()
        except Unhashable as reason:
            self._edgecache.statistics.record_bypass(str(reason))
            return None

    def _install_hooks(self, model: Any, merge_method: str) -> None:
        """Patch `model` so that, after a miss, the features passed to `merge_method` are stored in the cache."""
        embed, merge = model.get_input_embeddings, getattr(model, merge_method)
        signature = inspect.signature(merge)
        captured = threading.local()

        def capture_and_merge(*args: Any, **kwargs: Any) -> Any:
            captured.features = signature.bind(*args, **kwargs).arguments["image_features"]
            return merge(*args, **kwargs)

        def embed_and_store(input_ids: Any = None, pixel_values: Any = None, *args: Any, **kwargs: Any) -> Any:
            captured.features = None
            embeddings = embed(input_ids, pixel_values, *args, **kwargs)
            is_computed = captured.features is not None and kwargs.get("cached_image_features") is None
            if is_computed and self._missed_key is not None:
                key = self._build_key(pixel_values, **kwargs)
                if key == self._missed_key:  # The call that missed may have been aborted.
                    self.put(key, captured.features)
            self._missed_key = captured.features = None
            return embeddings

        vars(capture_and_merge).update(_edgecache_original=merge, __signature__=signature)
        vars(embed_and_store).update(_edgecache_original=embed)
        setattr(model, merge_method, capture_and_merge)
        model.get_input_embeddings = embed_and_store


def _join_rows(arrays: Any) -> InputTensor | None:
    """Concatenate arrays of shape (..., width) into (rows, width). Return None if they are incompatible."""
    import mlx.core as mx

    if not all(isinstance(array, mx.array) and array.ndim and array.size for array in arrays):
        return None
    if len({(str(array.dtype), array.shape[-1]) for array in arrays}) != 1:
        return None
    rows = mx.concatenate([array.reshape(-1, array.shape[-1]) for array in arrays])
    with suppress(InvalidValue):
        if rows.dtype == mx.bfloat16:  # NumPy has no bfloat16.
            return InputTensor.from_array(np.array(rows.view(mx.uint16)), FloatType.BFLOAT16)
        if (values := np.array(rows)).dtype in (np.float16, np.float32):
            return InputTensor.from_array(values)
    return None


def _read_layout(features: Features) -> _Layout | None:
    """Return an entry's layout, or None if it is missing or does not match the entry."""
    try:
        layout = msgspec.json.decode(str(features.note.get("layout")), type=_Layout)
    except msgspec.DecodeError:
        return None
    return layout if sum(map(math.prod, layout.shapes)) == features.array.size else None


def _split_rows(features: Features, layout: _Layout) -> Any:
    import mlx.core as mx

    pieces = np.split(features.array.reshape(-1), np.cumsum([math.prod(shape) for shape in layout.shapes])[:-1])
    arrays = [
        mx.array(piece).astype(getattr(mx, features.dtype)).reshape(shape)
        for piece, shape in zip(pieces, layout.shapes, strict=True)
    ]
    return {"array": arrays[0], "list": arrays, "tuple": tuple(arrays)}[layout.container]
