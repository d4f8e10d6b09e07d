"""Synthetic scenes and an encoder for the tests of frame reuse."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from benchmarks.support.scenes import expose, load_photo

SCENE = load_photo(Path(__file__).parents[4] / "docs/photos/coffee.jpg", (480, 270))
EMPTY = list(expose(SCENE, 10, np.random.default_rng(1)))
BLIND: Any = {"encode": lambda _: np.ones((2, 4), np.float32), "encoder": "blind", "version": "1"}
NOWHERE = "http://127.0.0.1:1"  # Nothing listens on this port.
RNG = np.random.default_rng(5)
CORRIDOR, STREET = (np.kron(RNG.integers(0, 255, (6, 8, 3)), np.ones((20, 20, 1))).astype(np.uint8) for _ in range(2))


def capture(scene: NDArray[np.uint8], noise: int = 2) -> NDArray[np.uint8]:
    """Return `scene` with fresh sensor noise."""
    return np.clip(scene + RNG.integers(-noise, noise + 1, scene.shape, np.int16), 0, 255).astype(np.uint8)


def encode(image: Any) -> Any:
    """Return features that depend on the scene and hardly on its noise."""
    rows = np.asarray(image).reshape(6, 20, 8, 20, 3).mean(1)  # One axis at a time is several times faster.
    means = rows.mean(2).reshape(6, 24)
    return (means - 127).astype(np.float32)


MINE: Any = {"encode": encode, "encoder": "mine", "version": "1"}
