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

from .inputs import ImageInputs, group_into_batches, split_inputs, strip_padding
from .model_cache import AdaptiveTimeout
from .outputs import OutputLayout, assemble_output, split_output
from .tower import TowerTracker, UncacheableModel, hash_tensor, is_training

if TYPE_CHECKING:
    from torch import Tensor

    from .inputs import Arguments
    from .model_cache import ModelCache
    from .tower import TowerIdentity

# Arguments that select among the tower's outputs. They default to the model's configuration.
_OUTPUT_OPTIONS: Final = ("vision_feature_layer", "vision_feature_select_strategy", "vision_aspect_ratio")
# Some releases pass these on from `forward`, but they affect only the language model.
_LANGUAGE_OPTIONS: Final = frozenset(
    {"num_items_in_batch", "output_attentions", "output_hidden_states", "output_router_logits", "use_cache"}
)

_log = logging.getLogger(__name__)


class CachedVisionTower:
    """Replaces a model's `get_image_features` with a cached version. `make` is the original bound method.

    Instances are pickled with the model, so the attribute names must stay the same.
    """

    def __init__(self, make: Any, cache: ModelCache) -> None:
        functools.update_wrapper(self, make)  # `generate` inspects the signature.
        self.make = make
        self._sharing = cache
        self._towers = TowerTracker()
        self._patience = AdaptiveTimeout()  # Size is measured in pixel values.
        self._warned: set[str] = set()

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Return the image features, from the cache where possible. Cached calls omit the tower's other outputs."""
        if torch.compiler.is_compiling():
            return self.make(*args, **kwargs)
        model, arguments = self.make.__self__, self._bind_arguments(args, kwargs)
        inputs = None if arguments is None else split_inputs(model.config.model_type, arguments)
        if arguments is None or inputs is None or is_training(model, arguments["pixel_values"]):
            return self.make(*args, **kwargs)
        tower = self._identify_tower(model) if self._sharing.probe_node() else None
        if tower is None:
            return self.make(*args, **kwargs)
        return self._get_or_compute(arguments, inputs, tower)

    def _bind_arguments(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> dict[str, Any] | None:
        """Return the call's relevant arguments by name, or None if any argument is unsupported."""
        try:
            arguments = inspect.signature(self.make).bind(*args, **kwargs).arguments
        except TypeError:  # Let the original method raise the error.
            return None
        arguments |= arguments.pop("kwargs", {})
        arguments = {
            name: value for name, value in arguments.items() if value is not None and name not in _LANGUAGE_OPTIONS
        }
        returns_dict = arguments.pop("return_dict", True) is True
        options = [name for name, value in arguments.items() if not isinstance(value, torch.Tensor)]
        return (
            arguments if returns_dict and "pixel_values" in arguments and set(options) <= set(_OUTPUT_OPTIONS) else None
        )

    def _identify_tower(self, model: Any) -> TowerIdentity | None:
        """Return the identity of the model's vision tower, or warn once and return None if it is uncacheable."""
        try:
            return self._towers.identify(model)
        except UncacheableModel as reason:
            if str(reason) not in self._warned:
                self._warned.add(str(reason))
                _log.warning("the vision tower runs for every image: %s", reason)
            return None

    def _get_or_compute(self, arguments: dict[str, Any], inputs: ImageInputs, tower: TowerIdentity) -> Any:
        """Fetch cached features, compute and store the missing ones, and return them in the model's output format."""
        model = self.make.__self__
        encoder = f"transformers:{model.config.model_type}"
        options = _serialize_options(model, arguments, tower)
        digests = [_hash_image(image, options, tower) for image in inputs.images]
        images = dict(zip(digests, inputs.images, strict=True))
        size = sum(image["pixel_values"].numel() for image in images.values())

        features: dict[bytes, Tensor] = {}
        layout = None
        found = self._sharing.get(list(images), encoder, tower.version, self._patience.timeout_s(size))
        for digest, entry in found.items():
            if (cached_layout := OutputLayout.parse(entry.note.get("form"))) is not None:
                layout, features[digest] = cached_layout, entry.tensor

        computed: dict[bytes, Tensor] = {}
        missing = {digest: image for digest, image in images.items() if digest not in features}
        started = time.perf_counter()
        for group in group_into_batches(missing):
            batch = {name: torch.cat([missing[digest][name] for digest in group]) for name in missing[group[0]]}
            outputs, layout = split_output(self.make(**{**arguments, **batch, "return_dict": True}))
            computed |= zip(group, outputs, strict=True)
        if computed:
            # Copy, because the caller may modify its features. On a GPU, this also waits for the computation.
            copies = {digest: tokens.detach().to("cpu", copy=True) for digest, tokens in computed.items()}
            size = sum(image["pixel_values"].numel() for image in missing.values())
            self._patience.record(size, time.perf_counter() - started)
            self._sharing.put(copies, encoder, tower.version, {"form": str(layout)})
        features |= computed
        assert layout is not None  # There is at least one image.
        return assemble_output([features[digest].to(tower.device) for digest in digests], inputs.groups, layout)


def _serialize_options(model: Any, arguments: dict[str, Any], tower: TowerIdentity) -> str:
    """Return a string of the call's settings that affect the features: output selection and autocast dtype."""
    chosen = {
        name: getattr(model.config, name, None) if arguments.get(name) is None else arguments[name]
        for name in _OUTPUT_OPTIONS
    }
    device_type = tower.device.type
    autocast = torch.get_autocast_dtype(device_type) if torch.is_autocast_enabled(device_type) else None
    return f"{chosen} {autocast}"


def _hash_image(image: Arguments, options: str, tower: TowerIdentity) -> bytes:
    """Return the cache digest of one image: a SHA-256 of `options` and its input tensors without padding."""
    hasher = hashlib.sha256(options.encode())
    for name, tensor in sorted(strip_padding(image).items()):
        # The tower casts pixels to its own dtype, so the caller's dtype must not affect the digest.
        hasher.update(name.encode() + hash_tensor(tensor.to(tower.dtype) if tensor.is_floating_point() else tensor))
    return hasher.digest()
