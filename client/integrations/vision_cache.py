"""`vision_cache(model)`: what mlx-vlm asks for a picture's features before it runs its vision tower.

    generate(model, processor, prompt, image=photos, vision_cache=vision_cache(model))

mlx-vlm names the prepared pixels of a call, asks by `get`, and believes what it gets. Few kinds of model give back what
they have made, by `put`. From the others it is taken where the features enter the text.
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
from ...protocol.given import FloatType, Given
from .sharing import Patience, Sharing

if TYPE_CHECKING:
    from ..sync import SyncClient

# The method of each kind of model that puts `image_features` in the place of the pictures. Qwen3-VL is missing: given
# features from a cache, mlx-vlm leaves out its deeper layers, and the answer is another.
_ENTRIES: Final = {
    "gemma3": "prepare_inputs_for_multimodal",
    "paligemma": "_prepare_inputs_for_multimodal",
    "qwen2_5_vl": "merge_input_ids_with_image_features",
    "qwen2_vl": "merge_input_ids_with_image_features",
    "smolvlm": "_prepare_inputs_for_multimodal",
}

_log = logging.getLogger(__name__)


def vision_cache(model: Any, *, client: SyncClient | None = None, exact: bool = True) -> VisionCache:
    """A cache of pictures' features for `model`, of mlx-vlm, that all devices share: for its `vision_cache=`.

    It finds the node as `SyncClient()` does, or asks your `client`. Without a node the model works as before. `exact`
    keeps features bit for bit; without it they take half the space, in 8 bits. Make another one when weights change.
    """
    if not type(model).__module__.startswith("mlx_vlm."):
        raise InvalidValue(f"model of type {type(model).__name__}: expected one that mlx_vlm.load has returned")
    return VisionCache(model, Sharing(client, exact=exact))


class VisionCache:
    """Made by `vision_cache`."""

    def __init__(self, model: Any, sharing: Sharing) -> None:
        kind = model.config.model_type
        self._encoder, self._version = f"mlx-vlm:{kind}", _version_of(model)
        self._sharing = sharing
        self._asked, self._asked_at = "", 0.0
        self._patience = Patience()  # by calls, of any size
        self._entered: Any = None
        self._is_known = kind in _ENTRIES or hasattr(model, "encode_image") or hasattr(model, "encode_images")
        if kind in _ENTRIES:
            self._listen(model, _ENTRIES[kind])
        elif not self._is_known:
            _log.warning("%s runs its vision tower for every picture: known are %s", kind, ", ".join(_ENTRIES))

    def get(self, key: str) -> Any:
        """The features of the pictures that mlx-vlm calls `key`; None if no node has them."""
        import mlx.core as mx

        digest = _digest(key)
        if self._is_known and self._sharing.is_there():
            found = self._sharing.get([digest], self._encoder, self._version, self._patience.seconds(1)).get(digest)
            if found is not None:
                shape = [int(side) for side in str(found.note.get("shape")).split() if side.isdecimal()]
                if math.prod(shape) == found.array.size:
                    return mx.array(found.array).astype(getattr(mx, found.dtype)).reshape(shape)
        self._asked, self._asked_at = key, time.monotonic()
        return None

    def put(self, key: str, features: Any) -> None:
        """Hand over what the tower has made."""
        import mlx.core as mx

        if not isinstance(features, mx.array):  # one for each picture
            return
        rows = features.reshape(-1, features.shape[-1])
        if rows.dtype == mx.bfloat16:  # which numpy does not know
            made = Given.of(np.array(rows.view(mx.uint16)), FloatType.BFLOAT16)
        else:
            made = Given.of(np.array(rows))
        if key == self._asked:
            self._patience.learn(1, time.monotonic() - self._asked_at)
        note = {"shape": " ".join(map(str, features.shape))}
        self._sharing.put({_digest(key): made}, self._encoder, self._version, note)

    def _listen(self, model: Any, entry: str) -> None:
        """Hear of the features that `model` makes."""
        from mlx_vlm.vision_cache import processed_image_key

        embed, enter = model.get_input_embeddings, getattr(model, entry)
        signature = inspect.signature(enter)

        def entered(*args: Any, **kwargs: Any) -> Any:
            self._entered = signature.bind(*args, **kwargs).arguments["image_features"]
            return enter(*args, **kwargs)

        def embedded(input_ids: Any, pixel_values: Any = None, **kwargs: Any) -> Any:
            asked, self._asked = self._asked, ""
            self._entered = None
            made = embed(input_ids, pixel_values, **kwargs)
            # The call that asked may have ended early, and this one be about other pictures.
            if asked and self._entered is not None and processed_image_key(pixel_values, **kwargs) == asked:
                self._asked = asked
                self.put(asked, self._entered)
            self._asked, self._entered = "", None
            return made

        setattr(model, entry, entered)
        model.get_input_embeddings = embedded


def _digest(key: str) -> bytes:
    return hashlib.sha256(key.encode()).digest()


def _version_of(model: Any) -> str:
    """SHA-256 over all that features depend on but the pixels: code, options, and weights as they are in memory."""
    import mlx.core as mx
    import mlx_vlm
    from mlx.utils import tree_flatten

    options = {name: value for name, value in dataclasses.asdict(model.config).items() if name != "text_config"}
    text = json.dumps(options, sort_keys=True, default=str)
    whole = hashlib.sha256(f"{mlx_vlm.__version__} {type(model).__module__} {text}\0".encode())
    for name, weight in sorted(tree_flatten(model.parameters())):
        if not name.startswith("language_model."):
            whole.update(f"{name} {weight.dtype} {weight.shape}\0".encode())
            whole.update(np.array(weight.reshape(-1).view(mx.uint8)).data)
    return whole.hexdigest()
