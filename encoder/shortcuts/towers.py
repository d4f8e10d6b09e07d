"""Combines graphs into a tower and routes each image through the graphs it needs, without importing torch."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import numpy as np
from numpy.typing import NDArray

from ..runtimes import Array, Graph
from .detail import measure_detail_bits
from .options import Options

Tower = Callable[[Array], Array]
"""Maps pixels (batch, 3, side, side) to features (batch, tokens, dim)."""

MAIN, SMALL, STAGE, EXIT_HEAD = "main", "small", "stage", "leave"


def assemble_tower(options: Options, graphs: Mapping[str, Graph]) -> Tower:
    """Combine `graphs` into the pixels-to-features function that `options` describes.

    Raises `KeyError` if a required graph is missing.
    """
    main: Tower
    if options.exits:
        stages = [graphs[f"{STAGE}{index}"] for index in range(len(options.exits) + 1)]
        leaves = [graphs[f"{EXIT_HEAD}{index}"] for index in range(len(options.exits))]
        main = EarlyExitTower(stages, leaves, options.exit_sureness)
    else:
        main = SingleGraphTower(graphs[MAIN])
    if options.is_cascade:
        return CascadeTower(graphs[SMALL], main, options.small_sureness)
    return DetailRoutingTower(SingleGraphTower(graphs[SMALL]), main, options.small_bits) if options.small_side else main


class SingleGraphTower:
    """Runs every image through the same graph."""

    def __init__(self, graph: Graph) -> None:
        self._graph = graph

    def __call__(self, pixels: Array) -> Array:
        return self._graph.run(pixels)[0]


class DetailRoutingTower:
    """Routes images with at most `bits` of detail to the low-resolution tower, and the rest to the main tower."""

    def __init__(self, small: Tower, main: Tower, bits: float) -> None:
        self.small, self.main, self._bits = small, main, bits
        self.low_resolution_count = 0
        """The number of images encoded at low resolution."""

    def __call__(self, pixels: Array) -> Array:
        is_small = np.array([measure_detail_bits(image) <= self._bits for image in pixels])
        self.low_resolution_count += int(is_small.sum())
        if is_small.all():
            return self.small(pixels)
        if not is_small.any():
            return self.main(pixels)
        small, main = self.small(pixels[is_small]), self.main(pixels[~is_small])
        features = np.empty((len(pixels), *main.shape[1:]), np.float32)
        features[is_small], features[~is_small] = small, main
        return features


class CascadeTower:
    """Runs every image at low resolution, then reruns low-confidence images through the main tower."""

    def __init__(self, small: Graph, main: Tower, confidence: float) -> None:
        self._small, self.main, self._confidence_min = small, main, confidence
        self.low_resolution_count = 0
        """The number of images whose low-resolution result was accepted."""

    def __call__(self, pixels: Array) -> Array:
        features, confidence, *_ = self._small.run(pixels)
        is_unsure = confidence < self._confidence_min
        self.low_resolution_count += len(pixels) - int(is_unsure.sum())
        if is_unsure.all():
            return self.main(pixels)
        if is_unsure.any():
            features = features.copy()  # The runtime may own this buffer.
            features[is_unsure] = self.main(pixels[is_unsure])
        return features


class EarlyExitTower:
    """Runs a batch through successive stages, removing each image once it reaches an exit's confidence threshold."""

    def __init__(self, stages: Sequence[Graph], leaves: Sequence[Graph], thresholds: Sequence[float]) -> None:
        assert len(stages) - 1 == len(leaves) == len(thresholds)
        self._stages, self._exit_heads, self._thresholds = stages, leaves, thresholds
        self.exit_counts = [0] * len(stages)
        """The number of images that exited after each stage."""

    def __call__(self, pixels: Array) -> Array:
        """Return the features (batch, tokens, dim) of `pixels` (batch, 3, side, side)."""
        remaining = np.arange(len(pixels))
        state: tuple[Array, ...] = (pixels,)
        finished: list[tuple[NDArray[np.int64], Array]] = []  # The indexes and features of images that have exited.
        for index, (stage, head, threshold) in enumerate(
            zip(self._stages, self._exit_heads, self._thresholds, strict=False)  # The last stage has no threshold.
        ):
            confidence, *after = stage.run(*state)
            is_confident = confidence >= threshold
            self.exit_counts[index] += int(is_confident.sum())
            if is_confident.any():
                finished.append(
                    (
                        remaining[is_confident],
                        head.run(*select_exit_inputs([array[is_confident] for array in after]))[0],
                    )
                )
            remaining, state = remaining[~is_confident], tuple(array[~is_confident] for array in after)
            if not len(remaining):
                break
        else:
            self.exit_counts[-1] += len(remaining)
            finished.append((remaining, self._stages[-1].run(*state)[0]))
        if len(finished) == 1:
            return finished[0][1]
        features = np.empty((len(pixels), *finished[0][1].shape[1:]), np.float32)
        for indexes, part in finished:
            features[indexes] = part
        return features


def select_exit_inputs(state: Sequence[Array]) -> tuple[Array, ...]:
    """Return the parts of a stage's state that an exit head needs: the tokens and, with merging, the index map."""
    return tuple(state[::2])  # Skip the token sizes.
