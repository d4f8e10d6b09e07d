"""Splits the batched arguments of `get_image_features` into arguments for single images.

The tensor layout differs between models. For every splitter, applying `torch.cat` to the arguments of any subset of
images yields a valid batch. A splitter returns None if it does not recognize the layout.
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
    """The arguments for each image in a call, or for each crop if the model encodes crops independently."""

    pictures: list[Arguments]
    groups: list[int]
    """The number of items that form each entry, for models that return a list."""


def by_row(given: Mapping[str, Any]) -> Inputs | None:
    """Split pixels of shape (images, 3, height, width) into images. Return None for other layouts."""
    pixels = given["pixel_values"]
    return None if pixels.ndim != 4 else _each([{"pixel_values": row} for row in pixels.split(1)])


def by_grid(given: Mapping[str, Any]) -> Inputs | None:
    """Split concatenated patches of shape (patches, values) using each image's (time, height, width) grid.

    Return None for videos and other layouts.
    """
    pixels, grids = given["pixel_values"], given.get("image_grid_thw")
    if grids is None or pixels.ndim != 2 or not bool((grids[:, 0] == 1).all()):  # A time above 1 means video.
        return None
    patches = pixels.split(grids.prod(-1).tolist())
    return _each(
        [{"pixel_values": chunk, "image_grid_thw": grid} for chunk, grid in zip(patches, grids.split(1), strict=True)]
    )


def by_size(given: Mapping[str, Any]) -> Inputs | None:
    """Split padded pixels of shape (images, crops, 3, height, width), pairing each image with its size.

    Return None for other layouts.
    """
    pixels, sizes, counts = given["pixel_values"], given.get("image_sizes"), given.get("batch_num_images")
    if sizes is None or pixels.ndim != 5:
        return None
    sized = zip(pixels.split(1), sizes.split(1), strict=True)
    rows = [{"pixel_values": row, "image_sizes": size} for row, size in sized]
    if counts is not None:
        # An image is cropped only if it is alone in its prompt, so all counts above 1 are equivalent.
        clamped_counts = counts.repeat_interleave(counts).clamp(max=2).split(1)
        rows = [{**row, "batch_num_images": count} for row, count in zip(rows, clamped_counts, strict=True)]
    return _each(rows)


def by_crop(given: Mapping[str, Any]) -> Inputs | None:
    """Split pixels of shape (prompts, crops, 3, height, width) into crops, dropping padding as the model does.

    Return None for other layouts.
    """
    pixels, mask = given["pixel_values"], given.get("pixel_attention_mask")
    if pixels.ndim != 5:
        return None
    is_used = pixels.flatten(2).any(-1)  # (prompts, crops)
    crops = [{"pixel_values": crop} for crop in pixels[is_used][:, None].split(1)]
    if mask is not None:
        masks = mask[is_used][:, None].split(1)
        crops = [{**crop, "pixel_attention_mask": crop_mask} for crop, crop_mask in zip(crops, masks, strict=True)]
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
"""The splitter for each supported `model_type`."""


def cut(kind: str, given: Mapping[str, Any]) -> Inputs | None:
    """Split batched `arguments` into single images. Return None if the layout or any tensor is unrecognized."""
    inputs = CUTS[kind](given)
    if inputs is None or not inputs.pictures:
        return None
    tensors = {name for name, value in given.items() if hasattr(value, "ndim")}
    return inputs if inputs.pictures[0].keys() == tensors else None


def groups_of(pictures: Mapping[bytes, Arguments]) -> list[list[bytes]]:
    """Group the digests of `images` into batches that the model can process in one call each."""
    if any("batch_num_images" in image for image in pictures.values()):  # This count applies to whole prompts.
        return [[digest] for digest in pictures]
    return [list(pictures)] if pictures else []


def without_filling(picture: Arguments) -> Arguments:
    """Return `image` without its trailing empty crops, whose number depends on the other images in the batch."""
    pixels = picture["pixel_values"]
    if "image_sizes" not in picture:
        return picture
    used = pixels.flatten(2).any(-1)[0].nonzero()
    return {**picture, "pixel_values": pixels[:, : int(used.max()) + 1 if len(used) else 1]}


def _each(pictures: list[Arguments]) -> Inputs:
    """Wrap `images` so that each one forms its own output entry."""
    return Inputs(pictures, [1] * len(pictures))
