"""Answers for a model's `get_image_features`: with what nodes have, and with what the model makes of the rest.

    1. cut the pixels into pictures, and name each by all that its features depend on
    2. ask the nodes for them
    3. let the model make the others, and hand those over

What we do not know goes straight to the model: videos, a tower in training, adapters in it, unusual arguments.
"""

from __future__ import annotations

import functools
import hashlib
import inspect
import logging
import time
from typing import TYPE_CHECKING, Any, Final

import torch

from .inputs import Inputs, cut, groups_of, without_filling
from .outputs import Form, apart, together
from .sharing import Patience
from .tower import Towers, Unnameable, digest_of, is_training

if TYPE_CHECKING:
    from torch import Tensor

    from .inputs import Arguments
    from .sharing import Sharing
    from .tower import Tower

# Arguments that choose among the tower's outputs. Without one, the model's configuration says it.
_CHOICES: Final = ("vision_feature_layer", "vision_feature_select_strategy", "vision_aspect_ratio")
# What some releases pass on from `forward`: it is meant for the language model.
_OF_THE_WORDS: Final = frozenset(
    {"num_items_in_batch", "output_attentions", "output_hidden_states", "output_router_logits", "use_cache"}
)

_log = logging.getLogger(__name__)


class Asking:
    """Takes the place of one model's `get_image_features`, which is `make`."""

    def __init__(self, make: Any, sharing: Sharing) -> None:
        functools.update_wrapper(self, make)  # `generate` reads the signature
        self.make = make
        self._sharing = sharing
        self._towers = Towers()
        self._patience = Patience()  # by the number of values in pixels
        self._warned: set[str] = set()

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """What `make` returns for these arguments, but for the tower's other outputs."""
        if torch.compiler.is_compiling():
            return self.make(*args, **kwargs)
        model, given = self.make.__self__, self._given(args, kwargs)
        inputs = None if given is None else cut(model.config.model_type, given)
        if given is None or inputs is None or is_training(model, given["pixel_values"]):
            return self.make(*args, **kwargs)
        tower = self._tower(model) if self._sharing.is_there() else None
        if tower is None:
            return self.make(*args, **kwargs)
        return self._answer(given, inputs, tower)

    def _given(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any] | None:
        """The arguments by name; None when there is one that we do not know."""
        try:
            given = inspect.signature(self.make).bind(*args, **kwargs).arguments
        except TypeError:  # `make` says it better
            return None
        given |= given.pop("kwargs", {})
        given = {name: value for name, value in given.items() if value is not None and name not in _OF_THE_WORDS}
        is_usual = given.pop("return_dict", True) is True
        options = [name for name, value in given.items() if not isinstance(value, torch.Tensor)]
        return given if is_usual and "pixel_values" in given and set(options) <= set(_CHOICES) else None

    def _tower(self, model: Any) -> Tower | None:
        try:
            return self._towers.of(model)
        except Unnameable as reason:
            if str(reason) not in self._warned:
                self._warned.add(str(reason))
                _log.warning("the vision tower runs for every picture: %s", reason)
            return None

    def _answer(self, given: dict[str, Any], inputs: Inputs, tower: Tower) -> Any:
        model = self.make.__self__
        encoder = f"transformers:{model.config.model_type}"
        options = _options(model, given, tower)
        order = [_digest(picture, options, tower) for picture in inputs.pictures]
        pictures = dict(zip(order, inputs.pictures, strict=True))
        values = sum(picture["pixel_values"].numel() for picture in pictures.values())

        features: dict[bytes, Tensor] = {}
        form = None
        found = self._sharing.get(list(pictures), encoder, tower.version, self._patience.seconds(values))
        for digest, kept in found.items():
            if (kept_form := Form.read(kept.note.get("form"))) is not None:
                form, features[digest] = kept_form, kept.tensor

        made: dict[bytes, Tensor] = {}
        missing = {digest: picture for digest, picture in pictures.items() if digest not in features}
        started = time.perf_counter()
        for group in groups_of(missing):
            some = {name: torch.cat([missing[digest][name] for digest in group]) for name in missing[group[0]]}
            each, form = apart(self.make(**{**given, **some, "return_dict": True}))
            made |= zip(group, each, strict=True)
        if made:
            # A copy, since the caller may write to its features. On a GPU, this also waits until they are there.
            copies = {digest: tokens.detach().to("cpu", copy=True) for digest, tokens in made.items()}
            values = sum(picture["pixel_values"].numel() for picture in missing.values())
            self._patience.learn(values, time.perf_counter() - started)
            self._sharing.put(copies, encoder, tower.version, {"form": str(form)})
        features |= made
        assert form is not None  # there is at least one picture
        return together([features[digest].to(tower.device) for digest in order], inputs.groups, form)


def _options(model: Any, given: dict[str, Any], tower: Tower) -> str:
    """What else than pixels and the tower decides about the features of this call."""
    chosen = {name: getattr(model.config, name, None) if given.get(name) is None else given[name] for name in _CHOICES}
    kind = tower.device.type
    autocast = torch.get_autocast_dtype(kind) if torch.is_autocast_enabled(kind) else None
    return f"{chosen} {autocast}"


def _digest(picture: Arguments, options: str, tower: Tower) -> bytes:
    whole = hashlib.sha256(options.encode())
    for name, tensor in sorted(without_filling(picture).items()):
        # The tower casts pixels to its own type: in which one the caller has them does not matter.
        whole.update(name.encode() + digest_of(tensor.to(tower.dtype) if tensor.is_floating_point() else tensor))
    return whole.digest()
