"""`cached(model)`: a vision-language model whose vision tower runs only for pictures that no node has features of.

transformers makes the features of pictures in one method of the inner model, `get_image_features`, whether `forward` or
`generate` asks. `asking.py` stands in front of it, and nothing else is touched. For llama-cpp-python, `chat_handler.py`
does the same.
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
    """`model` itself, which from now on asks nodes for the features of pictures.

    Takes a model of transformers, or a chat handler of llama-cpp-python that has not answered yet.

    It finds the node as `SyncClient()` does, or asks your `client`. Without a node the model works as before. `exact`
    keeps features bit for bit, so that answers are the same; without it they take half the space, in 8 bits.
    """
    if any(kind.__module__.startswith("llama_cpp.") for kind in type(model).__mro__):
        from .chat_handler import ask_for
        from .sharing import Sharing

        handler = getattr(model, "chat_handler", model)  # a whole `Llama` has one
        ask_for(handler, Sharing(client, exact=exact))
        return model
    transformers = sys.modules.get("transformers")  # which every such model has brought
    if transformers is None or not isinstance(getattr(model, "config", None), transformers.PreTrainedConfig):
        expected = "a vision-language model of transformers, or a chat handler of llama-cpp-python"
        raise InvalidValue(f"model of type {type(model).__name__}: expected {expected}")
    from .asking import Asking
    from .inputs import CUTS
    from .sharing import Sharing

    whole: Any = model.get_base_model() if hasattr(model, "get_base_model") else model  # what adapters were added to
    inner = whole.base_model
    if inner.config.model_type not in CUTS or not type(inner).__module__.startswith("transformers.models."):
        _log.warning("%s runs its vision tower for every picture: known are %s", type(inner).__name__, ", ".join(CUTS))
        return model
    before = inner.get_image_features
    make = before.make if isinstance(before, Asking) else before
    inner.get_image_features = Asking(make, Sharing(client, exact=exact))
    if whole is not inner:
        # Only users call this one, and they may want all that the tower gives.
        whole.get_image_features = make
    return model
