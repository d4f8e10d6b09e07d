"""What may be assumed about a call: nothing in general, and more when transformers feeds its own language model."""

from __future__ import annotations

from typing import Any, Final

from ...client.call_keys.containers import take_apart
from .inputs import Arguments, Batch, split_images, split_rows, strip_padding

# Arguments that select among the tower's outputs. They default to the model's configuration.
_OUTPUT_OPTIONS: Final = ("vision_feature_layer", "vision_feature_select_strategy", "vision_aspect_ratio")
# Some releases pass these on from `forward`, but they do not affect the tower.
_LANGUAGE_OPTIONS: Final = ("num_items_in_batch", "use_cache")
# These add fields to the tower's output, but do not affect the image tokens.
_DETAIL_OPTIONS: Final = ("output_attentions", "output_hidden_states", "output_router_logits")


class CallPolicy:
    """Caches a complete result under all of its arguments."""

    name = "complete"
    needs_stress_test = True

    def split(self, arguments: Arguments) -> Batch | None:
        return split_rows(arguments)

    def normalize(self, arguments: Arguments) -> Arguments:
        """Return the arguments that belong in the key of a call."""
        return arguments

    def strip(self, sample: Arguments) -> Arguments:
        """Return a sample without the padding that its batch added."""
        return sample

    def trim(self, result: Any) -> Any:
        """Return the part of `result` that the caller can read."""
        return result


class TowerPolicy(CallPolicy):
    """Ignores the count that Trainer passes down to a tower. It varies between batches, and only scales the loss."""

    def normalize(self, arguments: Arguments) -> Arguments:
        return {name: value for name, value in arguments.items() if name != "num_items_in_batch"}


class ImageOutputPolicy(CallPolicy):
    """Caches everything that a vision-language model computes from its images, by image or tile."""

    name = "image outputs"
    needs_stress_test = False

    def split(self, arguments: Arguments) -> Batch | None:
        return split_images(arguments)

    def normalize(self, arguments: Arguments) -> Arguments:
        return {name: arguments[name] for name in sorted(arguments, key=str) if name not in _LANGUAGE_OPTIONS}

    def strip(self, sample: Arguments) -> Arguments:
        return strip_padding(sample)


class ImageTokenPolicy(ImageOutputPolicy):
    """Caches only the image tokens of a vision-language model. The tower's hidden states are many times larger."""

    name = "image tokens"

    def __init__(self, config: object) -> None:
        self._config = config

    def normalize(self, arguments: Arguments) -> Arguments:
        defaults: Arguments = {name: getattr(self._config, name, None) for name in _OUTPUT_OPTIONS}
        names = [name for name in super().normalize(arguments) if name not in _DETAIL_OPTIONS]
        return defaults | {name: arguments[name] for name in names if arguments[name] is not None}

    def trim(self, result: Any) -> Any:
        if not hasattr(result, "pooler_output") or (parts := take_apart(result)) is None:
            return result
        unread = {"hidden_states", "attentions", "last_hidden_state"}
        if result.pooler_output is None:
            unread.remove("last_hidden_state")
        container, children = parts
        fields = dict(zip([*container.keys, *container.attributes], children, strict=True))
        keys = [name for name in container.keys if name not in unread]
        attributes = [name for name in container.attributes if name not in unread]
        return container._replace(keys=keys, attributes=attributes).build([fields[name] for name in keys + attributes])
