"""How a device divides its cores among the images that it encodes at once."""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Iterator

    from numpy.typing import NDArray


def slowdown(images: int) -> float:
    """Return how many times as long each of `images` concurrent images takes as a lone one.

    Splitting one forward pass scales poorly. This assumes that four cores make it twice as fast as one.
    """
    return math.sqrt(images)


def replay_encodes(
    arrivals: NDArray[np.float64], times_s: Iterator[float], lanes: int, images_max: float = math.inf
) -> NDArray[np.float64]:
    """Return the latency of each image on a device without a cache, or NaN if it found `images_max` ahead of it."""
    latencies = np.full(len(arrivals), np.nan)
    running: dict[int, float] = {}  # The time that each image would still need alone.
    waiting: deque[int] = deque()
    now = 0.0
    for index, arrival in enumerate([*arrivals.tolist(), math.inf]):
        while running or waiting:
            while waiting and len(running) < lanes:
                running[waiting.popleft()] = next(times_s)
            first, factor = min(running, key=running.__getitem__), slowdown(len(running))
            work_s = min(running[first], (arrival - now) / factor)
            running = {image: left_s - work_s for image, left_s in running.items()}
            if running[first] > 0:
                break
            now += work_s * factor
            latencies[first] = now - arrivals[first]
            del running[first]
        now = arrival
        if len(running) + len(waiting) < images_max:
            waiting.append(index)
    return latencies
