"""Guesses where the samples of a batch lie in a call's arguments. `independence.py` tests the guess."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeAlias

import torch
from torch import Tensor

# A call with more samples is cached as a whole.
SAMPLES_MAX: Final = 1024
# The number of images in each prompt. An image is tiled only if it is alone, so all counts above 1 are equivalent.
_IMAGES_PER_PROMPT: Final = "batch_num_images"

Arguments: TypeAlias = dict[str | int, Any]
"""A call's arguments by name, or by position if they have no name."""


@dataclass(frozen=True)
class Batch:
    """The samples of a call. Each one is a complete set of arguments."""

    samples: list[Arguments]
    axes: dict[str | int, int]
    """The axis along which each tensor was split."""
    weights: list[int]
    """The relative length of each sample."""
    groups: list[int] | None = None
    """The number of samples in each prompt, if the samples are tiles."""
    traits: list[str] = field(default_factory=list)
    """Irregularities that a test on a regular batch says nothing about."""

    @property
    def is_lossless(self) -> bool:
        """Whether the samples alone determine the original arguments."""
        return not {"padded", "prompts"} & {*self.traits} and _IMAGES_PER_PROMPT not in self.axes

    def select(self, indices: Sequence[int]) -> list[tuple[Sequence[int], Batch]]:
        """Return the samples at `indices` as one or more smaller batches, each with its indices."""
        parts = [[index] for index in indices] if _IMAGES_PER_PROMPT in self.axes else [indices]
        return [(part, self._subset(part)) for part in parts if part]

    def _subset(self, indices: Sequence[int]) -> Batch:
        samples, weights = [self.samples[i] for i in indices], [self.weights[i] for i in indices]
        return Batch(samples, self.axes, weights, self.groups and [len(indices)])

    def join(self) -> Arguments:
        """Return the arguments of one call for all samples."""
        joined = {name: torch.cat([sample[name] for sample in self.samples], axis) for name, axis in self.axes.items()}
        return self.samples[0] | joined


def split_rows(arguments: Arguments) -> Batch | None:
    """Split every tensor along its first axis. Return None if their lengths differ."""
    tensors = _find_tensors(arguments)
    lengths = {len(tensor) for tensor in tensors.values()}
    if len(lengths) != 1 or not 0 < (count := lengths.pop()) <= SAMPLES_MAX:
        return None
    if any(isinstance(value, list | tuple | dict) and len(value) == count > 1 for value in arguments.values()):
        return None  # It may hold one item per sample.
    rows = [arguments | {name: tensor[i : i + 1] for name, tensor in tensors.items()} for i in range(count)]
    return Batch(rows, dict.fromkeys(tensors, 0), [1] * count)


def split_images(arguments: Arguments) -> Batch | None:
    """Split the output of a transformers image processor into images or tiles. Return None for unknown layouts."""
    tensors = _find_tensors(arguments)
    main = next((name for name, tensor in tensors.items() if tensor.is_floating_point()), None)
    if main is None:
        return None
    if (counts := tensors.get(_IMAGES_PER_PROMPT)) is not None:
        tensors[_IMAGES_PER_PROMPT] = counts.repeat_interleave(counts).clamp(max=2)
    pixels = tensors[main]
    if pixels.ndim == 5 and all(other.ndim > 2 and other.shape[:2] == pixels.shape[:2] for other in tensors.values()):
        batch = _split_tiles(tensors, pixels)
    else:
        batch = split_rows(tensors) or _split_patches(tensors, main)
    if batch is None:
        return None
    batch.samples[:] = [arguments | sample for sample in batch.samples]
    if any(strip_padding(sample) is not sample for sample in batch.samples):
        batch.traits.append("padded")
    return batch


def strip_padding(image: Arguments) -> Arguments:
    """Drop the trailing empty tiles of one image of known size. Their number depends on the rest of the batch."""
    pixels = image.get("pixel_values")
    if "image_sizes" not in image or not isinstance(pixels, Tensor) or pixels.ndim != 5 or pixels[:, -1].any():
        return image
    used = pixels.flatten(2).any(-1)[0].nonzero()
    return image | {"pixel_values": pixels[:, : int(used.max()) + 1]} if len(used) else image


def _split_tiles(tensors: Arguments, pixels: Tensor) -> Batch | None:
    """Split (prompts, tiles, channels, height, width), in which empty tiles are padding."""
    is_used = pixels.flatten(2).any(-1)  # (prompts, tiles)
    places = is_used.nonzero().tolist()
    if not 0 < len(places) <= SAMPLES_MAX:
        return None
    tiles = [{name: tensor[i : i + 1, j : j + 1] for name, tensor in tensors.items()} for i, j in places]
    traits = ["prompts"] * (len(pixels) > 1) + ["padded"] * (not is_used.all())
    return Batch(tiles, dict.fromkeys(tensors, 1), [1] * len(tiles), is_used.sum(-1).tolist(), traits)


def _split_patches(tensors: Arguments, main: str | int) -> Batch | None:
    """Split the concatenated patches of all images, using a table of each image's grid dimensions."""
    pixels = tensors[main]
    others = {name: tensor for name, tensor in tensors.items() if name != main}
    grid = next((other for other in others.values() if other.ndim == 2 and not other.is_floating_point()), None)
    if grid is None or not (grid > 0).all() or (rows := split_rows(others)) is None:
        return None
    axis, patches = 0 if len(pixels) > 1 else pixels.ndim - 1, grid.prod(-1).tolist()
    length, remainder = divmod(pixels.shape[axis], sum(patches))
    if remainder or not length:
        return None
    pieces = pixels.split([count * length for count in patches], axis)
    samples = [row | {main: piece} for row, piece in zip(rows.samples, pieces, strict=True)]
    return Batch(samples, rows.axes | {main: axis}, patches, traits=["uneven"] * (len(set(patches)) > 1))


def _find_tensors(arguments: Arguments) -> Arguments:
    return {name: value for name, value in arguments.items() if isinstance(value, Tensor) and value.ndim}
