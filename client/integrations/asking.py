"""A caching wrapper for the `get_image_features` method of a transformers model.

1. Split the batch into images and hash each one with everything its features depend on.
2. Look up the digests in the cache.
3. Run the model on the misses and store the results.

Unsupported calls bypass the cache: videos, training, adapters in the vision tower and unknown arguments.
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

# Arguments that select among the tower's outputs. They default to the model's configuration.
_CHOICES: Final = ("vision_feature_layer", "vision_feature_select_strategy", "vision_aspect_ratio")
# Some releases pass these on from `forward`, but they affect only the language model.
_OF_THE_WORDS: Final = frozenset(
    {"num_items_in_batch", "output_attentions", "output_hidden_states", "output_router_logits", "use_cache"}
)

_log = logging.getLogger(__name__)


class Asking:
    """Replaces a model's `get_image_features` with a cached version. `make` is the original bound method.

    Instances are pickled with the model, so the attribute names must stay the same.
    """

    def __init__(self, make: Any, sharing: Sharing) -> None:
        functools.update_wrapper(self, make)  # `generate` inspects the signature.
        self.make = make
        self._sharing = sharing
        self._towers = Towers()
        self._patience = Patience()  # Size is measured in pixel values.
        self._warned: set[str] = set()

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Return the image features, from the cache where possible. Cached calls omit the tower's other outputs."""
        if torch.compiler.is_compiling():
            return self.make(*args, **kwargs)
        model, arguments = self.make.__self__, self._given(args, kwargs)
        inputs = None if arguments is None else cut(model.config.model_type, arguments)
        if arguments is None or inputs is None or is_training(model, arguments["pixel_values"]):
            return self.make(*args, **kwargs)
        tower = self._tower(model) if self._sharing.is_there() else None
        if tower is None:
            return self.make(*args, **kwargs)
        return self._answer(arguments, inputs, tower)

    def _given(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any] | None:
        """Return the call's relevant arguments by name, or None if any argument is unsupported."""
        try:
            arguments = inspect.signature(self.make).bind(*args, **kwargs).arguments
        except TypeError:  # Let the original method raise the error.
            return None
        arguments |= arguments.pop("kwargs", {})
        arguments = {
            name: value for name, value in arguments.items() if value is not None and name not in _OF_THE_WORDS
        }
        returns_dict = arguments.pop("return_dict", True) is True
        options = [name for name, value in arguments.items() if not isinstance(value, torch.Tensor)]
        return arguments if returns_dict and "pixel_values" in arguments and set(options) <= set(_CHOICES) else None

    def _tower(self, model: Any) -> Tower | None:
        """Return the identity of the model's vision tower, or warn once and return None if it is uncacheable."""
        try:
            return self._towers.of(model)
        except Unnameable as reason:
            if str(reason) not in self._warned:
                self._warned.add(str(reason))
                _log.warning("the vision tower runs for every image: %s", reason)
            return None

    def _answer(self, given: dict[str, Any], inputs: Inputs, tower: Tower) -> Any:
        """Fetch cached features, compute and store the missing ones, and return them in the model's output format."""
        model = self.make.__self__
        encoder = f"transformers:{model.config.model_type}"
        options = _options(model, given, tower)
        digests = [_digest(image, options, tower) for image in inputs.pictures]
        images = dict(zip(digests, inputs.pictures, strict=True))
        size = sum(image["pixel_values"].numel() for image in images.values())

        features: dict[bytes, Tensor] = {}
        layout = None
        found = self._sharing.get(list(images), encoder, tower.version, self._patience.seconds(size))
        for digest, entry in found.items():
            if (cached_layout := Form.read(entry.note.get("form"))) is not None:
                layout, features[digest] = cached_layout, entry.tensor

        computed: dict[bytes, Tensor] = {}
        missing = {digest: image for digest, image in images.items() if digest not in features}
        started = time.perf_counter()
        for group in groups_of(missing):
            batch = {name: torch.cat([missing[digest][name] for digest in group]) for name in missing[group[0]]}
            outputs, layout = apart(self.make(**{**given, **batch, "return_dict": True}))
            computed |= zip(group, outputs, strict=True)
        if computed:
            # Copy, because the caller may modify its features. On a GPU, this also waits for the computation.
            copies = {digest: tokens.detach().to("cpu", copy=True) for digest, tokens in computed.items()}
            size = sum(image["pixel_values"].numel() for image in missing.values())
            self._patience.learn(size, time.perf_counter() - started)
            self._sharing.put(copies, encoder, tower.version, {"form": str(layout)})
        features |= computed
        assert layout is not None  # There is at least one image.
        return together([features[digest].to(tower.device) for digest in digests], inputs.groups, layout)


def _options(model: Any, given: dict[str, Any], tower: Tower) -> str:
    """Return a string of the call's settings that affect the features: output selection and autocast dtype."""
    chosen = {name: getattr(model.config, name, None) if given.get(name) is None else given[name] for name in _CHOICES}
    device_type = tower.device.type
    autocast = torch.get_autocast_dtype(device_type) if torch.is_autocast_enabled(device_type) else None
    return f"{chosen} {autocast}"


def _digest(picture: Arguments, options: str, tower: Tower) -> bytes:
    """Return the cache digest of one image: a SHA-256 of `options` and its input tensors without padding."""
    hasher = hashlib.sha256(options.encode())
    for name, tensor in sorted(without_filling(picture).items()):
        # The tower casts pixels to its own dtype, so the caller's dtype must not affect the digest.
        hasher.update(name.encode() + digest_of(tensor.to(tower.dtype) if tensor.is_floating_point() else tensor))
    return hasher.digest()
