"""Loads evaluation images from a flat directory, a directory with one folder per class, or an npz archive."""

from __future__ import annotations

import logging
import os
import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from ...common.netpbm import NETPBM_SUFFIXES
from ...common.skipped_files import SkippedFiles
from ...protocol.errors import ImageError, InvalidValue
from .decoding import decode_image
from .preprocessing import Preprocessing, preprocess_image

SUFFIXES = (
    ".jpg", ".jpeg", ".png", ".webp", ".bmp", ".gif", ".tif", ".tiff", ".heic", ".heif", ".avif", *NETPBM_SUFFIXES,
)  # fmt: skip

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ImageSet:
    """Preprocessed images, float32 (images, 3, height, width), with class labels if available."""

    pixels: NDArray[np.float32]
    labels: NDArray[np.int64] | None
    unreadable: int = 0
    """The number of image files that failed to decode."""

    @classmethod
    def read(cls, path: Path, preprocessing: Preprocessing, count_max: int, part: str = "test") -> ImageSet:
        """Load up to `count_max` evenly spaced images, skipping bad ones. Raises `InvalidValue` if none is left.

        For the split named by `part`, an npz archive must contain PART_jpeg (the concatenated files), PART_off (image i
        spans off[i] to off[i + 1]) and PART_y (the labels).
        """
        if count_max < 1:
            raise InvalidValue(f"{count_max} images, at least 1 required")
        files, labels = read_files(path, count_max, part)
        images, kept = [], []
        for index, data in enumerate(files):
            try:
                images.append(preprocess_image(decode_image(data, preprocessing.side_min), preprocessing))
                kept.append(index)
            except ImageError:
                continue
        if not images:
            raise InvalidValue(f"no readable images ({', '.join(SUFFIXES)}) in {path}")
        return cls(np.stack(images), labels[kept] if labels is not None else None, len(files) - len(kept))

    def split(self, count: int) -> tuple[ImageSet, ImageSet]:
        """Return `count` evenly spaced images and the remainder, to keep fitting and evaluation data separate."""
        chosen = np.zeros(len(self.pixels), bool)
        chosen[_sample_evenly(len(self.pixels), count)] = True
        return tuple(  # type: ignore[return-value]
            ImageSet(self.pixels[mask], None if self.labels is None else self.labels[mask])
            for mask in (chosen, ~chosen)
        )


def read_files(path: Path, count_max: int, part: str = "test") -> tuple[list[bytes], NDArray[np.int64] | None]:
    """Return the bytes of up to `count_max` evenly spaced image files, and their labels if available.

    Raises `InvalidValue` if `path` is neither a directory nor a readable npz archive.
    """
    return _read_npz(path, part, count_max) if path.suffix == ".npz" else _read_directory(path, count_max)


def iterate_files(path: Path, count_max: int) -> Iterator[bytes]:
    """Like `read_files`, but read a directory one file at a time, and shuffle it for a caller that stops early."""
    if not path.is_dir():
        files, _ = read_files(path, count_max)
        return iter(random.Random(0).sample(files, len(files)))
    paths = list_images(path)
    random.Random(0).shuffle(paths)
    return map(Path.read_bytes, paths[:count_max])


def list_images(folder: Path) -> list[Path]:
    """Return the sorted image files below `folder`, and warn about its other files unless they are hidden."""
    files = filter(Path.is_file, sorted(folder.rglob("*")))
    return [folder / name for name in select_images(file.relative_to(folder).as_posix() for file in files)]


def select_images(names: Iterable[str]) -> list[str]:
    """Return the images among relative paths, and warn about the other files unless they are hidden."""
    images, skipped = [], SkippedFiles()
    for name in names:
        if os.path.splitext(name)[1].lower() in SUFFIXES:
            images.append(name)
        elif not any(part.startswith(".") for part in name.split("/")):
            skipped.add(name)
    if skipped.total:
        _log.warning("%s", skipped.summarize())
    return images


def _read_directory(path: Path, count_max: int) -> tuple[list[bytes], NDArray[np.int64] | None]:
    if not path.is_dir():
        raise InvalidValue(f"{path} is neither a directory of images nor an npz")
    paths = list_images(path)
    paths = [paths[index] for index in _sample_evenly(len(paths), count_max)]
    folders = sorted({file.parent for file in paths})
    # Folders are treated as classes if there are several and the root itself contains no images.
    is_labeled = len(folders) > 1 and path not in folders
    labels = np.array([folders.index(file.parent) for file in paths]) if is_labeled else None
    return [file.read_bytes() for file in paths], labels


def _read_npz(path: Path, part: str, count_max: int) -> tuple[list[bytes], NDArray[np.int64]]:
    try:
        with np.load(path, allow_pickle=False) as arrays:
            data, offsets, labels = arrays[f"{part}_jpeg"], arrays[f"{part}_off"], arrays[f"{part}_y"]
    except (OSError, ValueError, KeyError) as error:
        raise InvalidValue(f"{path} cannot be read as an npz of images: {error}") from error
    spans = list(pairwise(offsets))
    chosen = _sample_evenly(len(spans), count_max)
    files = [data[spans[index][0] : spans[index][1]].tobytes() for index in chosen]
    return files, labels[chosen].astype(np.int64)


def _sample_evenly(total: int, count: int) -> list[int]:
    """Return up to `count` evenly spaced indexes into a sequence of `total` items."""
    count = min(total, count)
    return [index * total // count for index in range(count)]
