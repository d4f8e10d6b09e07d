"""Cuts what a model's `get_image_features` is given into the arguments of one picture each. Pure.

How pictures lie in those tensors differs between models. Each cut is such that `torch.cat` over the arguments of some
pictures gives the arguments for just those.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeAlias

if TYPE_CHECKING:
    from torch import Tensor

Arguments: TypeAlias = "dict[str, Tensor]"


@dataclass(frozen=True)
class Inputs:
    """The pictures of one call, or their crops where a model treats each by itself."""

    pictures: list[Arguments]
    groups: list[int]
    """How many of them make each entry where a model returns a list."""


def by_row(given: Mapping[str, Any]) -> Inputs | None:
    """Pixels (pictures, 3, height, width)."""
    pixels = given["pixel_values"]
    return None if pixels.ndim != 4 else _each([{"pixel_values": row} for row in pixels.split(1)])


def by_grid(given: Mapping[str, Any]) -> Inputs | None:
    """The patches of all pictures in a row, (patches, values), and each picture's grid: time, height, width."""
    pixels, grids = given["pixel_values"], given.get("image_grid_thw")
    if grids is None or pixels.ndim != 2 or not bool((grids[:, 0] == 1).all()):  # videos come this way too
        return None
    patches = pixels.split(grids.prod(-1).tolist())
    return _each(
        [{"pixel_values": some, "image_grid_thw": grid} for some, grid in zip(patches, grids.split(1), strict=True)]
    )


def by_size(given: Mapping[str, Any]) -> Inputs | None:
    """Pixels (pictures, crops, 3, height, width), filled up with empty crops, and each picture's size."""
    pixels, sizes, counts = given["pixel_values"], given.get("image_sizes"), given.get("batch_num_images")
    if sizes is None or pixels.ndim != 5:
        return None
    sized = zip(pixels.split(1), sizes.split(1), strict=True)
    rows = [{"pixel_values": row, "image_sizes": size} for row, size in sized]
    if counts is not None:
        # Only a picture alone in its text is cut into crops: how many others there are does not matter.
        company = counts.repeat_interleave(counts).clamp(max=2).split(1)
        rows = [{**row, "batch_num_images": count} for row, count in zip(rows, company, strict=True)]
    return _each(rows)


def by_crop(given: Mapping[str, Any]) -> Inputs | None:
    """Pixels (texts, crops, 3, height, width), filled up with empty crops, which the model leaves out."""
    pixels, mask = given["pixel_values"], given.get("pixel_attention_mask")
    if pixels.ndim != 5:
        return None
    is_used = pixels.flatten(2).any(-1)  # (texts, crops)
    crops = [{"pixel_values": crop} for crop in pixels[is_used][:, None].split(1)]
    if mask is not None:
        masks = mask[is_used][:, None].split(1)
        crops = [{**crop, "pixel_attention_mask": one} for crop, one in zip(crops, masks, strict=True)]
    return Inputs(crops, is_used.sum(-1).tolist())


CUTS: Final[Mapping[str, Callable[[Mapping[str, Any]], Inputs | None]]] = {
    "gemma3": by_row,
    "idefics3": by_crop,
    "internvl": by_row,
    "llava": by_row,
    "llava_next": by_size,
    "llava_onevision": by_size,
    "paligemma": by_row,
    "qwen2_5_vl": by_grid,
    "qwen2_vl": by_grid,
    "qwen3_vl": by_grid,
    "smolvlm": by_crop,
}
"""How each `model_type` that we know is cut."""


def cut(kind: str, given: Mapping[str, Any]) -> Inputs | None:
    """The pictures that a model of this `model_type` is given; None when they lie in another way than we know."""
    inputs = CUTS[kind](given)
    if inputs is None or not inputs.pictures:
        return None
    tensors = {name for name, value in given.items() if hasattr(value, "ndim")}
    return inputs if inputs.pictures[0].keys() == tensors else None


def groups_of(pictures: Mapping[bytes, Arguments]) -> list[list[bytes]]:
    """The names of those which the model may be given in one call."""
    if any("batch_num_images" in picture for picture in pictures.values()):  # that counts whole texts
        return [[name] for name in pictures]
    return [list(pictures)] if pictures else []


def without_filling(picture: Arguments) -> Arguments:
    """`picture` without the empty crops at its end: their number depends on the other pictures of the call."""
    pixels = picture["pixel_values"]
    if "image_sizes" not in picture:
        return picture
    used = pixels.flatten(2).any(-1)[0].nonzero()
    return {**picture, "pixel_values": pixels[:, : int(used.max()) + 1 if len(used) else 1]}


def _each(pictures: list[Arguments]) -> Inputs:
    return Inputs(pictures, [1] * len(pictures))
