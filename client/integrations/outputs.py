"""Splits the output of `get_image_features` into one tensor per image, and reassembles it.

The output is a tensor or a list depending on the model and the transformers release, so its layout is stored as
metadata. Features from additional layers (deepstack) are concatenated into the same tensor.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from transformers.modeling_outputs import BaseModelOutputWithPooling

if TYPE_CHECKING:
    from torch import Tensor


class OutputLayout(NamedTuple):
    """The container types in which a model returns its image features."""

    container: str
    """The container of the main features: `tensor`, `list` or `tuple`."""
    levels: int = 0
    """The number of deepstack layers."""
    level_container: str = "list"
    """The container of each deepstack layer's features."""

    @classmethod
    def parse(cls, text: object) -> OutputLayout | None:
        """Parse the string form of a layout. Return None if it is malformed."""
        match str(text).split():
            case [("tensor" | "list" | "tuple") as container, levels, ("tensor" | "list" | "tuple") as level]:
                return cls(container, int(levels), level) if levels.isdecimal() else None
        return None

    def __str__(self) -> str:
        return f"{self.container} {self.levels} {self.level_container}"


@dataclass
class ImageFeatures(BaseModelOutputWithPooling):
    """A `get_image_features` output that all supported models accept."""

    # This must be a dataclass field, because accelerate moves only fields between devices.
    deepstack_features: Any = None


def split_output(output: Any) -> tuple[list[Tensor], OutputLayout]:
    """Return each image's features, with shape (tokens, width), and the layout needed to reassemble `output`."""
    images, levels = output.pooler_output, getattr(output, "deepstack_features", None) or []
    layout = OutputLayout(_container_name(images), len(levels), _container_name(levels[0]) if levels else "list")
    sizes = [len(tokens) for tokens in images]
    split_levels = [torch.split(level, sizes) if isinstance(level, torch.Tensor) else level for level in levels]
    return [
        torch.cat(tensors, -1) if split_levels else tensors[0] for tensors in zip(images, *split_levels, strict=True)
    ], layout


def assemble_output(features: Sequence[Tensor], groups: Sequence[int], layout: OutputLayout) -> ImageFeatures:
    """Rebuild the model's output from per-image `features`. `groups` gives the number of items per list entry."""
    width = features[0].shape[-1] // (layout.levels + 1)
    first, *levels = zip(*(torch.split(tokens, width, -1) for tokens in features), strict=True)
    images = (
        torch.stack(first) if layout.container == "tensor" else _concatenate_groups(first, groups, layout.container)
    )
    deepstack = [
        torch.cat(level)
        if layout.level_container == "tensor"
        else _concatenate_groups(level, groups, layout.level_container)
        for level in levels
    ]
    return ImageFeatures(pooler_output=images, deepstack_features=deepstack or None)


def _concatenate_groups(pieces: Sequence[Tensor], groups: Sequence[int], container: str) -> Any:
    """Concatenate consecutive `pieces` into groups of the given sizes, and return them as a list or tuple."""
    entries = [
        pieces[start] if end == start + 1 else torch.cat([pieces[0][:0], *pieces[start:end]])
        for start, end in pairwise(accumulate(groups, initial=0))
    ]
    return tuple(entries) if container == "tuple" else entries


def _container_name(value: object) -> str:
    """Return `tensor`, `tuple` or `list` according to the type of `value`."""
    return "tensor" if isinstance(value, torch.Tensor) else "tuple" if isinstance(value, tuple) else "list"
