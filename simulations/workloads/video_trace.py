"""Video traces: the distances between frames and between their features, without any pixels.

A trace contains everything needed to replay the client's decisions about reusing a frame's features.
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

from ...client.video.frame_reuse.policy import KEY_FRAMES, AdaptiveThreshold
from ...common.atomic_write import ORDINARY_MODE, replacing
from ...protocol.errors import InvalidValue

SUFFIX = ".npz"
# Frame distances are quantized to a byte in steps of 1/200 and saturate above 1.27. Reuse ignores those above 1.25.
_DISTANCES = np.arange(256, dtype=np.float32) / 200
# Cosine distances between features are quantized to a byte on a log scale from 1e-5, with 14 steps per doubling.
_COSINE_DISTANCE_MIN, _STEPS_PER_DOUBLING = 1e-5, 14
_COSINES = 1 - np.where(np.arange(256) > 0, _COSINE_DISTANCE_MIN * 2 ** (np.arange(256) / _STEPS_PER_DOUBLING), 0)


@dataclass(frozen=True, eq=False)
class VideoTrace:
    """The quantized frame distances (`distances`) and feature cosine distances (`lost`) of a video.

    Element [i, k] of each array compares frame i with frame i - k - 1.
    """

    fps: float
    distances: NDArray[np.uint8]
    lost: NDArray[np.uint8]

    def __len__(self) -> int:
        return len(self.distances)

    def replay(self, frames: Iterable[int], limit: AdaptiveThreshold) -> list[int]:
        """Replay the reuse decisions and return, for each of `frames`, the index of the frame whose features it uses.

        A frame that is encoded maps to itself, and `limit` is updated from its distances.
        """
        key_frames: deque[int] = deque(maxlen=KEY_FRAMES)
        sources = []
        for frame in frames:
            while key_frames and frame - key_frames[0] > self.distances.shape[1]:
                key_frames.popleft()
            columns = frame - 1 - np.array(key_frames, np.int64)
            distances = _DISTANCES[self.distances[frame, columns]]
            choice = limit.choose(distances)
            if choice.nearest is None:
                limit.learn(distances, _COSINES[self.lost[frame, columns]], is_check=choice.is_check)
                key_frames.append(frame)
                sources.append(frame)
            else:
                sources.append(key_frames[choice.nearest])
        return sources

    def write(self, path: Path) -> None:
        """Atomically save the trace to `path` as a compressed `.npz` file."""
        with replacing(path, ORDINARY_MODE) as file:
            np.savez_compressed(file, fps=self.fps, distances=self.distances, lost=self.lost)


@functools.cache
def read(path: Path) -> VideoTrace:
    """Load a video trace, caching the result. Raises `InvalidValue` if the file is unreadable or malformed."""
    try:
        with np.load(path, allow_pickle=False) as file:
            trace = VideoTrace(float(file["fps"]), file["distances"], file["lost"])
        shape, dtypes = trace.distances.shape, {trace.distances.dtype, trace.lost.dtype}
        if (
            trace.fps > 0
            and len(shape) == 2
            and all(shape)
            and trace.lost.shape == shape
            and dtypes == {np.dtype("u1")}
        ):
            return trace
    except OSError as error:
        raise InvalidValue(f"{path}: {error.strerror or error}") from None
    except (ValueError, KeyError, TypeError, IndexError, EOFError, AttributeError, zipfile.BadZipFile):
        pass
    raise InvalidValue(f"{path}: not a video trace. Create one with `edgecache-sim record`.")


def quantize_distances(distances: NDArray[np.float64]) -> NDArray[np.uint8]:
    """Quantize frame distances to one byte each on a linear scale. Only identical thumbnails get 0."""
    return _round_to_uint8(np.maximum(distances * 200, distances > 0))


def quantize_cosines(cosines: NDArray[np.float64]) -> NDArray[np.uint8]:
    """Quantize cosine similarities to one byte each, using a log scale of their distance from 1."""
    steps = _STEPS_PER_DOUBLING * np.log2(np.maximum(1 - cosines, _COSINE_DISTANCE_MIN) / _COSINE_DISTANCE_MIN)
    return _round_to_uint8(steps)


def _round_to_uint8(steps: NDArray[np.float64]) -> NDArray[np.uint8]:
    return np.minimum(np.rint(steps), 255).astype(np.uint8)
