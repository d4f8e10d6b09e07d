"""Opens a checkpoint in the native runtime, packing its weights on first use."""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import numpy as np

from ...common.heap import release_free_memory
from ...protocol.errors import InvalidValue
from .calibration import draw_images
from .checkpoint import Checkpoint
from .kernels import open_kernel
from .layers import Bytes, Floats, Kernel
from .packed_file import DamagedFile, PackedFile
from .packing import pack_model
from .plan import Plan
from .recipes import FLOAT32, Recipe
from .reference import sum_rows
from .tower import NativeTower

logger = logging.getLogger(__name__)

Emit = Callable[[Bytes], None]


class NeedsFloat(InvalidValue):
    """The model amplifies rounding errors too much for the lossless recipe."""

    def __init__(self, reason: str = "INT16 is not lossless for this model") -> None:
        super().__init__(reason)


def load_tower(
    directory: Path,
    size: tuple[int, int],
    recipe: Recipe,
    cache_directory: Path,
    weights_id: str,
    threads: int = 1,
    *,
    allow_float: bool = True,
) -> NativeTower:
    """Return the vision tower in `directory` for images of `size` (height, width).

    Packed weights are cached in `cache_directory` under `weights_id`, which must change whenever the checkpoint does.
    A damaged file is packed again. If the directory is not writable or the disk is full, the weights stay in memory.

    Raises:
        InvalidValue: If the checkpoint is invalid or exceeds the runtime's limits.
        NeedsFloat: If the model fails the recipe's accuracy probe and `allow_float` is false.
    """
    checkpoint, kernel = Checkpoint(directory), open_kernel(threads)
    plan = recipe.make_plan(checkpoint.shape, *size)
    file = PackedFile(cache_directory, plan, f"{weights_id} {recipe.fingerprint}")
    pack = partial(_pack_vision_tower, checkpoint, recipe, kernel)
    try:
        return NativeTower(plan, open_sections(file, partial(pack_and_probe, pack, plan, recipe)), kernel)
    except NeedsFloat as error:
        if not allow_float:
            raise
        logger.info("%s; using float32", error)
    finally:
        release_free_memory()
    return load_tower(directory, size, FLOAT32, cache_directory, weights_id, threads)


def open_sections(file: PackedFile, pack: Callable[[Emit], None]) -> list[Bytes]:
    """Map the packed weights, calling `pack` first if the file is missing or damaged.

    If the file cannot be written, the weights are packed in memory. Raises `NeedsFloat` if the recipe has failed its
    accuracy probe, now or earlier.
    """
    rejection = file.path.with_suffix(".rejected")  # Remembers a failed probe, which takes seconds.
    try:
        if rejection.exists():
            raise NeedsFloat
        return file.map_sections()
    except FileNotFoundError:
        logger.info("packing the weights into %s", file.path)
    except (DamagedFile, OSError) as error:
        logger.warning("packing the weights again: %s", error)
    try:
        with file.lock():
            with suppress(DamagedFile, OSError):  # Another process may have packed it in the meantime.
                return file.map_sections()
            with file.write() as append:
                pack(append)
            return file.map_sections()
    except NeedsFloat:
        with suppress(OSError):
            rejection.touch()
        raise
    except (DamagedFile, OSError) as error:
        logger.warning("cannot store %s, so the weights are packed in memory at every start: %s", file.path, error)
    sections: list[Bytes] = []
    pack(sections.append)
    return sections


def _pack_vision_tower(checkpoint: Checkpoint, recipe: Recipe, kernel: Kernel, plan: Plan, emit: Emit) -> Floats:
    images = draw_images(plan.height, plan.width) * np.float32(recipe.pixel_range)
    return pack_model(checkpoint, plan, images, kernel, emit)


def pack_and_probe(pack: Callable[[Plan, Emit], Floats], plan: Plan, recipe: Recipe, emit: Emit) -> None:
    """Call `pack`, which returns the features of its calibration inputs, and check them against `recipe`'s probe."""
    with np.errstate(all="ignore"):
        features = pack(plan, emit)
        if recipe.probe_error_max is not None:
            exact = pack(FLOAT32.make_plan(plan.shape, plan.height, plan.width), lambda section: None)
            if not _measure_worst_distance(features, exact) <= recipe.probe_error_max:
                raise NeedsFloat
    if not np.isfinite(features).all():
        raise InvalidValue("its weights overflow float32: the features of a test input are not finite")


def _measure_worst_distance(features: Floats, exact: Floats) -> float:
    """Return the largest cosine distance between corresponding tokens."""
    a, b = features.astype(np.float64), exact.astype(np.float64)
    return float(1 - (sum_rows(a * b) / np.sqrt(sum_rows(a * a) * sum_rows(b * b))).min())
