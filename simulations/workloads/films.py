"""Films without pictures: how far apart their frames are, and the features of these.

That is all that the rule by which cameras reuse features needs to know (`client/video/reuse.py`).
"""

from __future__ import annotations

import functools
import zipfile
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from ...client.video.reuse import KEY_FRAMES, Limit
from ...protocol.errors import InvalidValue

SUFFIX = ".npz"
# A distance takes a byte: in steps of a 200th, and all above 1.27 is as far as any. The rule looks at none above 1.25.
_DISTANCES = np.arange(256, dtype=np.float32) / 200
# So does what two frames' features lack to a cosine of 1: from a 100,000th on, 14 steps to each doubling.
_LOST_LEAST, _LOST_STEPS = 1e-5, 14
_COSINES = 1 - np.where(np.arange(256) > 0, _LOST_LEAST * 2 ** (np.arange(256) / _LOST_STEPS), 0)


@dataclass(frozen=True, eq=False)
class Film:
    """Row i tells of frame i: column k compares it with the frame k + 1 before it. Both arrays have bytes, as above."""

    fps: float
    distances: NDArray[np.uint8]
    lost: NDArray[np.uint8]

    def __len__(self) -> int:
        return len(self.distances)

    def shown(self, frames: Iterable[int], limit: Limit) -> list[int]:
        """Whose features each of `frames` has: its own if it is encoded, or those of one before."""
        keys: deque[int] = deque(maxlen=KEY_FRAMES)
        given = []
        for frame in frames:
            while keys and frame - keys[0] > self.distances.shape[1]:
                keys.popleft()
            before = frame - 1 - np.array(keys, np.int64)
            distances = _DISTANCES[self.distances[frame, before]]
            choice = limit.choose(distances)
            if choice.nearest is None:
                limit.learn(distances, _COSINES[self.lost[frame, before]], is_check=choice.is_check)
                keys.append(frame)
                given.append(frame)
            else:
                given.append(keys[choice.nearest])
        return given

    def write(self, path: Path) -> None:
        """Write it to a file that `read` takes; an interruption leaves the former file or the whole new one."""
        new = path.with_name(path.name + ".new")
        with new.open("wb") as file:
            np.savez_compressed(file, fps=self.fps, distances=self.distances, lost=self.lost)
        new.replace(path)


@functools.cache
def read(path: Path) -> Film:
    """The film in `path`. InvalidValue if there is none."""
    try:
        with np.load(path, allow_pickle=False) as file:
            film = Film(float(file["fps"]), file["distances"], file["lost"])
        shape, kinds = film.distances.shape, {film.distances.dtype, film.lost.dtype}
        if film.fps > 0 and len(shape) == 2 and all(shape) and film.lost.shape == shape and kinds == {np.dtype("u1")}:
            return film
    except OSError as error:
        raise InvalidValue(f"{path}: {error.strerror or error}") from None
    except (ValueError, KeyError, TypeError, IndexError, EOFError, AttributeError, zipfile.BadZipFile):
        pass
    raise InvalidValue(f"{path}: not a film that `edgecache-sim record` has written")


def distance_bytes(distances: NDArray[np.float64]) -> NDArray[np.uint8]:
    """Distances as a film has them."""
    return _bytes(distances * 200)


def lost_bytes(cosines: NDArray[np.float64]) -> NDArray[np.uint8]:
    """Cosines as a film has them."""
    steps = _LOST_STEPS * np.log2(np.maximum(1 - cosines, _LOST_LEAST) / _LOST_LEAST)
    return _bytes(steps)


def _bytes(steps: NDArray[np.float64]) -> NDArray[np.uint8]:
    return np.minimum(np.rint(steps), 255).astype(np.uint8)
