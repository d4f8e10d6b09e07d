"""Measures the gains from tiles, boxes and motion-compensated tokens on videos, complementing `benchmarks.video`.

    python -m benchmarks.video_options CLIP ... [--encoder SPEC] [--promise C] [--seconds S]

The first table covers 2 × 2 tiles of each frame, and a central box that jitters by 2% of its size like a detector's. It
compares the CPU time of encoding every region with that of streams, and their features by cosine.

The second table reuses the previous frame's tokens: unchanged, warped along with the image (`motion.py`), and warped
with the worst quarter replaced by the true tokens, which no encoder can compute in isolation.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from collections.abc import Sequence
from itertools import takewhile
from math import isqrt
from pathlib import Path
from typing import Any

import numpy as np
from edgecache.client.images.snapshot import hash_pixels
from edgecache.client.video.capture.sampling import FPS
from edgecache.client.video.frame_reuse.center_crop import CROPS, make_probe_image
from edgecache.client.video.frame_reuse.policy import PROMISE
from edgecache.client.video.frame_reuse.regions import Box, Region, split_into_tiles
from edgecache.client.video.frame_reuse.stream import Stream
from edgecache.encoder.experimental.motion import PATCH, warp_features
from edgecache.protocol.features import Features
from numpy.typing import NDArray
from PIL import Image

from .report import Table, processor
from .scenes import read_clip
from .video import Encoder

_JITTER = 0.02
_CROP_FRACTION = 7 / 8  # The fraction of an image's shorter side that most encoders see.


class Parts:
    """Encodes each region of a frame once, and charges that time to a stream that requests it."""

    def __init__(self, encoder: Encoder) -> None:
        self._encoder = encoder
        self._cache: dict[bytes, tuple[Features, float]] = {}
        # A stream uses these images to detect the encoder's crop. A cluster encodes them once, not per tile.
        self._probe_digests = {hash_pixels(make_probe_image(part)) for part in CROPS}
        self._charged_s = self._inside_s = 0.0
        self.baseline_s = self.stream_s = 0.0
        self.cosines: list[float] = []
        self.reused = 0

    def encode(self, part: NDArray[np.uint8]) -> tuple[Features, float]:
        """Return the region's features and the CPU time that they took."""
        digest = hash_pixels(part)
        if digest not in self._cache:
            self._cache[digest] = self._encoder.encode(part)
        return self._cache[digest]

    async def encode_for_stream(self, part: Any) -> Features:
        """A stream's encode function."""
        started = time.process_time()
        features, elapsed_s = self.encode(part)
        if hash_pixels(part) not in self._probe_digests:
            self._charged_s += elapsed_s
        self._inside_s += time.process_time() - started
        return features

    async def measure(self, region: Region, image: NDArray[np.uint8], box: Box) -> None:
        """Encode the contents of `box` directly and through the stream."""
        self.baseline_s += self.encode(_crop(image, box))[1]
        self._charged_s = self._inside_s = 0.0
        started = time.process_time()
        result = await region.encode(image, box)
        self.stream_s += time.process_time() - started - self._inside_s + self._charged_s
        assert region.box is not None
        self.cosines.append(float(_cosines(self.encode(_crop(image, region.box))[0].array, result.array).mean()))
        self.reused += result.reused_from is not None

    def row(self, clip: str, label: str) -> list[str]:
        """Return the table row."""
        count, cosines = len(self.cosines), np.array(self.cosines)
        return [
            clip,
            label,
            f"{1000 * self.baseline_s / count:.0f}, {1000 * self.stream_s / count:.0f} ms",
            f"**{self.baseline_s / self.stream_s:.2f} ×**",
            f"{self.reused / count:.0%}",
            f"{cosines.mean():.4f}, {cosines.min():.3f}",
        ]


async def regions(clip: str, frames: Sequence[NDArray[np.uint8]], encoder: Encoder, promise: float) -> list[list[str]]:
    """Return the rows for a clip's tiles and for a box in it."""
    rng = np.random.default_rng(1)
    height, width = frames[0].shape[:2]
    middle = np.array([width, height, 3 * width, 3 * height]) / 4
    tile_parts, box_parts = Parts(encoder), Parts(encoder)
    tiled, boxed = (Stream(parts.encode_for_stream, promise, probe_crop=True) for parts in (tile_parts, box_parts))
    for frame in frames:
        for box in split_into_tiles(frame, 2):
            await tile_parts.measure(tiled.region(str(box)), frame, box)
        sides = np.array([width, height, width, height]) / 2
        left, top, right, bottom = np.rint(middle + _JITTER / 2 * sides * rng.standard_normal(4)).astype(int).tolist()
        await box_parts.measure(boxed.region("box"), frame, (left, top, right, bottom))
    return [tile_parts.row(clip, "2 × 2 tiles"), box_parts.row(clip, "a box that trembles")]


def motion(clip: str, frames: Sequence[NDArray[np.uint8]], encoder: Encoder) -> list[str]:
    """Return the row for tokens reused from the previous frame."""
    features = [encoder.encode(frame)[0].array for frame in frames]
    side = isqrt(len(features[0])) * PATCH  # Class tokens are fewer than a row, so rounding down drops them.
    gray = [_center_crop(frame, side) for frame in frames]
    cosines, elapsed_s = [], 0.0
    for old, new, before, after in zip(features, features[1:], gray, gray[1:], strict=False):
        started = time.process_time()
        prediction = warp_features(old, before, after)
        elapsed_s += time.process_time() - started
        unchanged, warped = (
            _cosines(tokens, new)[-len(prediction.residual) :] for tokens in (old, prediction.features)
        )
        repaired = warped.copy()
        repaired[np.argsort(prediction.residual)[-len(repaired) // 4 :]] = 1
        cosines.append([unchanged.mean(), warped.mean(), repaired.mean()])
    means = np.array(cosines).mean(0)
    return [clip, *(f"{mean:.3f}" for mean in means), f"{1000 * elapsed_s / len(cosines):.0f} ms"]


def _crop(image: NDArray[np.uint8], box: Box) -> NDArray[np.uint8]:
    left, top, right, bottom = box
    return image[top:bottom, left:right]


def _center_crop(frame: NDArray[np.uint8], side: int) -> NDArray[np.float32]:
    """Return the square that the encoder sees, in grayscale."""
    height, width = frame.shape[:2]
    half = _CROP_FRACTION * min(height, width) / 2
    box = width / 2 - half, height / 2 - half, width / 2 + half, height / 2 + half
    small = Image.fromarray(frame).convert("L").resize((side, side), Image.Resampling.BOX, box)
    return np.asarray(small, np.float32) / 255


def _cosines(a: NDArray[np.float32], b: NDArray[np.float32]) -> NDArray[np.float32]:
    lengths = np.linalg.norm(a, axis=1) * np.linalg.norm(b, axis=1)
    products: NDArray[np.float32] = (a * b).sum(1) / np.maximum(lengths, 1e-12)
    return products


def main() -> None:
    """Read the command line, measure, print the tables."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.video_options", description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("clips", type=Path, nargs="+", help="films, such as your own cameras'")
    add("--encoder", default="dinov2-small", metavar="SPEC", help="as of edgecache-node (dinov2-small)")
    add("--promise", type=float, default=PROMISE)
    add("--seconds", type=float, default=10.0, metavar="S", help="of each film (10)")
    options = parser.parse_args()
    encoder = Encoder(options.encoder)
    parts, tokens = [], []
    for clip in options.clips:
        reader = read_clip(clip)
        frames = [frame.pixels() for frame in takewhile(lambda frame: frame.time < options.seconds, reader)]
        parts += asyncio.run(regions(clip.stem, frames, encoder, options.promise))
        tokens.append(motion(clip.stem, frames, encoder))
        print(*parts[-2:], tokens[-1], sep="\n", flush=True)
    title = f"{encoder.identity}, {FPS:g} frames a second, promise {options.promise:g}"
    headings = ["film", "what", "processor time: each encoded, streams", "saves", "reused", "cosine: mean, least"]
    print("\n" + Table(title, headings, parts).markdown())
    headings = ["film", "tokens as they were", "moved along", "and the worst quarter true", "processor time of moving"]
    print("\n" + Table("the last frame's tokens for the next one", headings, tokens).markdown())
    print(f"On {processor()}, {len(os.sched_getaffinity(0))} cores, load {os.getloadavg()[0]:.0f}.")


if __name__ == "__main__":
    main()
