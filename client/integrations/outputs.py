"""Takes apart what `get_image_features` returns, one array for each picture, and puts it together again. Pure.

Some models return one tensor and some a list, and that changes between releases of transformers, so the form is kept in
a note beside the features. What deeper layers add for a picture (*deepstack*) follows in the same array.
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


class Form(NamedTuple):
    """How one release returns the features of one kind of model."""

    pictures: str
    """`tensor`, `list` or `tuple`."""
    levels: int = 0
    """How many deeper layers add to them."""
    level: str = "list"
    """As `pictures`, for each of those."""

    @classmethod
    def read(cls, text: object) -> Form | None:
        """The form in a note; None if it is none."""
        match str(text).split():
            case [("tensor" | "list" | "tuple") as pictures, levels, ("tensor" | "list" | "tuple") as level]:
                return cls(pictures, int(levels), level) if levels.isdecimal() else None
        return None

    def __str__(self) -> str:
        return f"{self.pictures} {self.levels} {self.level}"


@dataclass
class ImageFeatures(BaseModelOutputWithPooling):
    """What every model finds the features of its pictures in."""

    # A field, as transformers' own classes have it: accelerate copies fields alone from one device to another.
    deepstack_features: Any = None


def apart(output: Any) -> tuple[list[Tensor], Form]:
    """Each picture's features (tokens, width), and the form that they had."""
    pictures, levels = output.pooler_output, getattr(output, "deepstack_features", None) or []
    form = Form(_name(pictures), len(levels), _name(levels[0]) if levels else "list")
    sizes = [len(tokens) for tokens in pictures]
    each = [torch.split(level, sizes) if isinstance(level, torch.Tensor) else level for level in levels]
    return [torch.cat(all_, -1) if each else all_[0] for all_ in zip(pictures, *each, strict=True)], form


def together(features: Sequence[Tensor], groups: Sequence[int], form: Form) -> ImageFeatures:
    """What the model would have returned for these pictures. `groups` of them make one entry of a list."""
    width = features[0].shape[-1] // (form.levels + 1)
    first, *levels = zip(*(torch.split(tokens, width, -1) for tokens in features), strict=True)
    pictures = torch.stack(first) if form.pictures == "tensor" else _grouped(first, groups, form.pictures)
    deeper = [torch.cat(level) if form.level == "tensor" else _grouped(level, groups, form.level) for level in levels]
    return ImageFeatures(pooler_output=pictures, deepstack_features=deeper or None)


def _grouped(pieces: Sequence[Tensor], groups: Sequence[int], form: str) -> Any:
    entries = [
        pieces[start] if end == start + 1 else torch.cat([pieces[0][:0], *pieces[start:end]])
        for start, end in pairwise(accumulate(groups, initial=0))
    ]
    return tuple(entries) if form == "tuple" else entries


def _name(value: object) -> str:
    return "tensor" if isinstance(value, torch.Tensor) else "tuple" if isinstance(value, tuple) else "list"
