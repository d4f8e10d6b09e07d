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
class ImageInputs:
    """The arguments for each image in a call, or for each crop if the model encodes crops independently."""

    images: list[Arguments]
    groups: list[int]
    """The number of items that form each entry, for models that return a list."""


def split_by_row(arguments: Mapping[str, Any]) -> ImageInputs | None:
    """Split pixels of shape (images, 3, height, width) into images. Return None for other layouts."""
    pixels = arguments["pixel_values"]
    return None if pixels.ndim != 4 else _wrap_individually([{"pixel_values": row} for row in pixels.split(1)])


def split_by_grid(arguments: Mapping[str, Any]) -> ImageInputs | None:
    """Split concatenated patches of shape (patches, values) using each image's (time, height, width) grid.

    Return None for videos and other layouts.
    """
    pixels, grids = arguments["pixel_values"], arguments.get("image_grid_thw")
    if grids is None or pixels.ndim != 2 or not bool((grids[:, 0] == 1).all()):  # A time above 1 means video.
        return None
    patches = pixels.split(grids.prod(-1).tolist())
    return _wrap_individually(
        [{"pixel_values": chunk, "image_grid_thw": grid} for chunk, grid in zip(patches, grids.split(1), strict=True)]
    )


def split_by_size(arguments: Mapping[str, Any]) -> ImageInputs | None:
    """Split padded pixels of shape (images, crops, 3, height, width), pairing each image with its size.

    Return None for other layouts.
    """
    pixels, sizes, counts = arguments["pixel_values"], arguments.get("image_sizes"), arguments.get("batch_num_images")
    if sizes is None or pixels.ndim != 5:
        return None
    sized = zip(pixels.split(1), sizes.split(1), strict=True)
    rows = [{"pixel_values": row, "image_sizes": size} for row, size in sized]
    if counts is not None:
        # An image is cropped only if it is alone in its prompt, so all counts above 1 are equivalent.
        clamped_counts = counts.repeat_interleave(counts).clamp(max=2).split(1)
        rows = [{**row, "batch_num_images": count} for row, count in zip(rows, clamped_counts, strict=True)]
    return _wrap_individually(rows)


def split_by_crop(arguments: Mapping[str, Any]) -> ImageInputs | None:
    """Split pixels of shape (prompts, crops, 3, height, width) into crops, dropping padding as the model does.

    Return None for other layouts.
    """
    pixels, mask = arguments["pixel_values"], arguments.get("pixel_attention_mask")
    if pixels.ndim != 5:
        return None
    is_used = pixels.flatten(2).any(-1)  # (prompts, crops)
    crops = [{"pixel_values": crop} for crop in pixels[is_used][:, None].split(1)]
    if mask is not None:
        masks = mask[is_used][:, None].split(1)
        crops = [{**crop, "pixel_attention_mask": crop_mask} for crop, crop_mask in zip(crops, masks, strict=True)]
    return ImageInputs(crops, is_used.sum(-1).tolist())


SPLITTERS: Final[Mapping[str, Callable[[Mapping[str, Any]], ImageInputs | None]]] = {
    "gemma3": split_by_row,
    "idefics3": split_by_crop,
    "internvl": split_by_row,
    "llava": split_by_row,
    "llava_next": split_by_size,
    "llava_onevision": split_by_size,
    "paligemma": split_by_row,
    "qwen2_5_vl": split_by_grid,
    "qwen2_vl": split_by_grid,
    "qwen3_vl": split_by_grid,
    "smolvlm": split_by_crop,
}
"""The splitter for each supported `model_type`."""


def split_inputs(model_type: str, arguments: Mapping[str, Any]) -> ImageInputs | None:
    """Split batched `arguments` into single images. Return None if the layout or any tensor is unrecognized."""
    inputs = SPLITTERS[model_type](arguments)
    if inputs is None or not inputs.images:
        return None
    tensors = {name for name, value in arguments.items() if hasattr(value, "ndim")}
    return inputs if inputs.images[0].keys() == tensors else None


def group_into_batches(images: Mapping[bytes, Arguments]) -> list[list[bytes]]:
    """Group the digests of `images` into batches that the model can process in one call each."""
    if any("batch_num_images" in image for image in images.values()):  # This count applies to whole prompts.
        return [[digest] for digest in images]
    return [list(images)] if images else []


def strip_padding(image: Arguments) -> Arguments:
    """Return `image` without its trailing empty crops, whose number depends on the other images in the batch."""
    pixels = image["pixel_values"]
    if "image_sizes" not in image:
        return image
    used = pixels.flatten(2).any(-1)[0].nonzero()
    return {**image, "pixel_values": pixels[:, : int(used.max()) + 1 if len(used) else 1]}


def _wrap_individually(images: list[Arguments]) -> ImageInputs:
    """Wrap `images` so that each one forms its own output entry."""
    return ImageInputs(images, [1] * len(images))
