"""`cached(model)`: makes a vision-language model run its vision tower only on cache misses.

In transformers, both `forward` and `generate` compute image features through the inner model's `get_image_features`.
`cached_vision_tower.py` wraps only that method. `chat_handler.py` does the equivalent for llama-cpp-python.
"""

from __future__ import annotations

import logging
import sys
from typing import TYPE_CHECKING, Any, TypeVar

from ...protocol.errors import InvalidValue

if TYPE_CHECKING:
    from ..sync import SyncClient

_log = logging.getLogger(__name__)
_Model = TypeVar("_Model")


def cached(model: _Model, *, client: SyncClient | None = None, exact: bool = True) -> _Model:
    """Patch `model` in place to cache its image features, and return it.

    If no node is reachable, the model works as before.

    Args:
        model: A transformers model, or a llama-cpp-python chat handler that has not been used yet.
        client: The client to use. By default, the node is located as by `SyncClient()`.
        exact: Store features losslessly, so that the model's output is unchanged. If False, they are quantized to 8
            bits and take half the space.

    Raises:
        InvalidValue: If `model` is neither of the above.
    """
    if any(cls.__module__.startswith("llama_cpp.") for cls in type(model).__mro__):
        from .chat_handler import patch_handler
        from .model_cache import ModelCache

        handler = getattr(model, "chat_handler", model)  # Also accept a `Llama` instance.
        patch_handler(handler, ModelCache(client, exact=exact))
        return model
    transformers = sys.modules.get("transformers")  # Already imported if this is a transformers model.
    if transformers is None or not isinstance(getattr(model, "config", None), transformers.PreTrainedConfig):
        expected = "a vision-language model of transformers, or a chat handler of llama-cpp-python"
        raise InvalidValue(f"model of type {type(model).__name__}: expected {expected}")
    from .cached_vision_tower import CachedVisionTower
    from .inputs import SPLITTERS
    from .model_cache import ModelCache

    outer: Any = model.get_base_model() if hasattr(model, "get_base_model") else model  # Unwrap any adapters.
    inner = outer.base_model
    if inner.config.model_type not in SPLITTERS or not type(inner).__module__.startswith("transformers.models."):
        _log.warning(
            "%s runs its vision tower for every image; supported model types: %s",
            type(inner).__name__,
            ", ".join(SPLITTERS),
        )
        return model
    current = inner.get_image_features
    original = current.make if isinstance(current, CachedVisionTower) else current
    inner.get_image_features = CachedVisionTower(original, ModelCache(client, exact=exact))
    if outer is not inner:
        # Leave the outer method uncached: only users call it, and they may need all of the tower's outputs.
        outer.get_image_features = original
    return model
