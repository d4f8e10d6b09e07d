"""Collects the activation statistics that INT8 quantization needs, from sample images or synthetic ones."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING

import numpy as np

from ..runtimes import Array, Runtime, open_graph

if TYPE_CHECKING:
    from onnx import ModelProto

_SHAPES_PER_IMAGE = (6, 30, 150, 600)


def make_synthetic_images(height: int, width: int) -> Array:
    """Return fixed, normalized images (4, 3, height, width) of overlapping discs and boxes, from plain to cluttered.

    Unlike noise, they have the edges and flat regions that determine which channels are large on photographs.
    """
    random = np.random.default_rng(0)
    y, x = np.mgrid[:height, :width] / max(height, width)
    images = np.zeros((len(_SHAPES_PER_IMAGE), 3, height, width), np.float32)
    for image, count in zip(images, _SHAPES_PER_IMAGE, strict=True):
        for index in range(count):
            dx, dy, radius = x - random.random(), y - random.random(), 1.8 / (1 + index) + random.uniform(0.01, 0.08)
            inside = (np.hypot(dx, dy) if index % 2 else np.maximum(abs(dx), abs(dy) / 3)) < radius
            color = random.uniform(-1.2, 1.2) + random.uniform(-0.4, 0.4, (3, 1))
            shading = random.normal(0, 0.5) * dx[inside] + random.normal(0, 0.5) * dy[inside]
            image[:, inside] = color + random.normal(shading, random.uniform(0, 0.05))
    return images


def iter_activations(
    model: ModelProto, names: Sequence[str], inputs: Iterable[tuple[Array, ...]]
) -> Iterator[dict[str, Array]]:
    """Run `model` on each of `inputs`, and yield the values of the intermediate tensors `names`."""
    count = len(model.graph.output)
    outputs = list(dict.fromkeys([*(output.name for output in model.graph.output), *names]))
    for name in outputs[count:]:
        model.graph.output.add(name=name)
    serialized = model.SerializeToString()
    del model.graph.output[count:]
    graph = open_graph(Runtime.ONNX, serialized, threads=1)
    for sample in inputs:
        yield dict(zip(outputs, graph.run(*sample), strict=True))
