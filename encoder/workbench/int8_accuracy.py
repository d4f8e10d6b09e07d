"""Compares an `int8:` model with its float32 form on an owner's images, without torch."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
import numpy as np

from ...common.columns import format_columns
from ...protocol.errors import ImageError
from ...protocol.pooling import normalize, pool_array, resolve_pooling
from ..hub.model import resolve_model
from ..models.embedding_encoder import EmbeddingEncoder
from ..models.image_encoder import ImageEncoder, Tower
from ..models.tiled_encoder import TiledEncoder
from ..native.load import load_tower
from ..native.recipes import FLOAT32
from ..runtimes import Array
from .time_limit import is_time_up

DEFAULT_MINUTES = 2.0
NEIGHBOR_IMAGES_MIN = 3  # Each of two images is always the other's nearest neighbor.


class Accuracy(msgspec.Struct, frozen=True):
    """How closely the features of `images` images match float32."""

    images: int
    unreadable: int
    is_out_of_time: bool
    mean_cosine: float
    worst_cosine: float
    same_neighbors: int | None

    def format(self) -> list[str]:
        neighbors = f"{self.same_neighbors} of {self.images}"
        if self.same_neighbors is None:
            neighbors = f"needs {NEIGHBOR_IMAGES_MIN} images"
        rows = [
            ("mean token cosine", f"{self.mean_cosine:.4f}"),
            ("worst token cosine", f"{self.worst_cosine:.4f}"),
            ("same nearest neighbor", neighbors),
        ]
        lines = [f"Compared with float32 on {self.images} images:", *format_columns(rows, numeric=True)]
        if self.unreadable:
            lines.append(f"Skipped {self.unreadable} unreadable files.")
        if self.is_out_of_time:
            lines.append("The time limit ended the comparison. To include more images, raise --minutes.")
        return lines


def measure_accuracy(
    encoder: ImageEncoder, source: str, files: Iterable[bytes], *, threads: int, minutes: float | None
) -> Accuracy:
    """Compare `encoder`, which is `int8:SOURCE`, on `files`, of which at least one must be readable."""
    size = encoder.preprocessing.height, encoder.preprocessing.width
    # Packed in float32, the weights are as large as the checkpoint, so they are not kept.
    with TemporaryDirectory(prefix="edgecache-bench-", ignore_cleanup_errors=True) as scratch:
        exact = load_tower(resolve_model(source).directory, size, FLOAT32, Path(scratch), "bench", threads)
        return _compare(encoder, exact, files, 60 * (minutes or DEFAULT_MINUTES))


def _compare(encoder: ImageEncoder, exact: Tower, files: Iterable[bytes], duration_s: float) -> Accuracy:
    started = time.perf_counter()
    pooling = resolve_pooling(encoder.identity, encoder.shape[0])
    cosines: list[Array] = []
    embeddings = []
    exact_embeddings = []
    unreadable = 0
    is_out_of_time = False
    for file in files:
        if is_time_up(started, duration_s, len(cosines)):
            is_out_of_time = True
            break
        try:
            pixels = encoder.prepare_file(file)
        except ImageError:
            unreadable += 1
            continue
        actual = encoder.run_tower(pixels)
        expected = encoder.connect(exact(pixels)) if isinstance(encoder, TiledEncoder) else exact(pixels[None])[0]
        if isinstance(encoder, EmbeddingEncoder):
            expected = encoder.head(expected)
        cosines.append((normalize(actual) * normalize(expected)).sum(axis=1))
        embeddings.append(pool_array(actual, pooling))
        exact_embeddings.append(pool_array(expected, pooling))
    same = count_same_neighbors(np.stack(embeddings), np.stack(exact_embeddings))
    tokens = np.concatenate(cosines)
    return Accuracy(len(cosines), unreadable, is_out_of_time, float(tokens.mean()), float(tokens.min()), same)


def count_same_neighbors(actual: Array, expected: Array) -> int | None:
    """Return how many rows of (images, dim) have the same nearest other row in both, or None if there are too few."""
    if len(actual) < NEIGHBOR_IMAGES_MIN:
        return None
    return sum(a == b for a, b in zip(_find_neighbors(actual), _find_neighbors(expected), strict=True))


def _find_neighbors(embeddings: Array) -> Iterator[int]:
    units = normalize(embeddings).astype(np.float64)
    for index, unit in enumerate(units):
        similarities = (units * unit).sum(axis=1)  # BLAS could rank two copies of an image in either order.
        similarities[index] = -np.inf
        yield int(similarities.argmax())
