"""Draws calibration images with integer arithmetic. Photographs would depend on the version of their decoder."""

from __future__ import annotations

import random

import numpy as np

from .layers import Floats

_SHAPE_COUNTS = (6, 30, 150, 600)  # From nearly flat to cluttered.


def draw_images(height: int, width: int) -> Floats:
    """Return (images, 3, height, width) of shaded, grainy discs and boxes, with values from -1 to 1."""
    generator = random.Random(1)

    def pick(limit: int) -> int:
        return int(generator.random() * limit)  # Python guarantees a stable sequence only for `random()`.

    y, x = np.indices((height, width), np.int64, sparse=True)
    grain = (31 * x * x + 17 * y * y + 7 * x * y) % 251
    images = np.zeros((len(_SHAPE_COUNTS), 3, height, width), np.int32)
    for image, count in zip(images, _SHAPE_COUNTS, strict=True):
        for index in range(count):
            dx, dy = x - pick(width), y - pick(height)
            radius = 2 + 2 * max(height, width) // (1 + index) + pick(16)
            inside = dx * dx < radius * radius - dy * dy if pick(2) else (abs(dx) < radius) & (abs(dy) < 3 * radius)
            rows, columns = np.nonzero(inside)
            shading = (dx[0, columns] * (pick(9) - 4) + dy[rows, 0] * (pick(9) - 4)) // 12
            gray = pick(256) + shading + grain[rows, columns] * pick(12) // 251
            for channel in image:
                channel[rows, columns] = gray + pick(80) - 40
        for axis in (1, 2):  # Soften the edges, as a lens would.
            image[:] = (np.roll(image, 1, axis) + 4 * image + np.roll(image, -1, axis)) // 6
    return np.clip(images, 0, 255).astype(np.float32) / np.float32(127.5) - np.float32(1)
