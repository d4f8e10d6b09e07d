"""Names that exist only so that the models and outputs that earlier releases pickled can be loaded."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from transformers.modeling_outputs import BaseModelOutputWithPooling

from ...compat.pickled_paths import pickled_as


@pickled_as("edgecache.client.integrations.torch_modules.old_pickles")
class DiscardedState:
    """Stands in for a saved fingerprint, which is recomputed on first use."""

    def __setstate__(self, state: object) -> None:
        pass


@pickled_as("edgecache.client.integrations.torch_modules.old_pickles")
@dataclass
class ImageFeatures(BaseModelOutputWithPooling):
    """The output type that cached models used to return."""

    deepstack_features: Any = None


def defer_fields(output: Any, names: object, compute: object) -> Any:
    """Load an output that was saved without the fields `names`, which read as None."""
    return output
