"""What tiles, boxes and moved tokens gain on films, beside the streams of `benchmarks.video`.

    python -m benchmarks.video_options CLIP ... [--encoder SPEC] [--promise C] [--seconds S]

- 2 × 2 tiles of each frame, and a box in its middle that trembles as a detector's does, by 2 % of its sides: processor
  time of encoding each, over that of their streams; and the cosine of what these give to what the encoder makes.
- The tokens of the last frame for the next one: as they are, moved along with the picture (`motion.py`), and moved with
  the worst quarter of them replaced by true ones, which no encoder can compute alone.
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
from edgecache.client.video.center_crop import CROPS, make_probe_image
from edgecache.client.video.regions import Box, Region, split_into_tiles
from edgecache.client.video.reuse import PROMISE
from edgecache.client.video.sampling import FPS
from edgecache.client.video.stream import Stream
from edgecache.encoder.experimental.motion import PATCH, warp_features
from edgecache.protocol.features import Features
from numpy.typing import NDArray
from PIL import Image

from .report import Table, processor
from .scenes import read_clip
from .video import Encoder

_TREMBLE = 0.02
_SEEN = 7 / 8  # of a picture's shorter side, by most encoders


class Parts:
    """Parts of frames, each encoded once; a stream that asks for one is charged what that took."""

    def __init__(self, encoder: Encoder) -> None:
        self._encoder = encoder
        self._made: dict[bytes, tuple[Features, float]] = {}
        # By these a stream finds out what the encoder sees. A cluster encodes them once, not for each tile.
        self._known = {hash_pixels(make_probe_image(part)) for part in CROPS}
        self._asked_s = self._inside_s = 0.0
        self.each_s = self.stream_s = 0.0
        self.cosines: list[float] = []
        self.reused = 0

    def made(self, part: NDArray[np.uint8]) -> tuple[Features, float]:
        """Its features, and the processor time that they took."""
        digest = hash_pixels(part)
        if digest not in self._made:
            started = time.process_time()
            features = self._encoder.made(part)
            self._made[digest] = features, time.process_time() - started
        return self._made[digest]

    async def asked(self, part: Any) -> Features:
        """What a stream asks for."""
        started = time.process_time()
        features, took_s = self.made(part)
        if hash_pixels(part) not in self._known:
            self._asked_s += took_s
        self._inside_s += time.process_time() - started
        return features

    async def see(self, region: Region, image: NDArray[np.uint8], box: Box) -> None:
        """Encode what is in `box`, and ask the stream for it."""
        self.each_s += self.made(_cut(image, box))[1]
        self._asked_s = self._inside_s = 0.0
        started = time.process_time()
        given = await region.encode(image, box)
        self.stream_s += time.process_time() - started - self._inside_s + self._asked_s
        assert region.box is not None
        self.cosines.append(float(_cosines(self.made(_cut(image, region.box))[0].array, given.array).mean()))
        self.reused += given.reused_from is not None

    def row(self, film: str, what: str) -> list[str]:
        """What came of it."""
        count, found = len(self.cosines), np.array(self.cosines)
        return [
            film,
            what,
            f"{1000 * self.each_s / count:.0f}, {1000 * self.stream_s / count:.0f} ms",
            f"**{self.each_s / self.stream_s:.2f} ×**",
            f"{self.reused / count:.0%}",
            f"{found.mean():.4f}, {found.min():.3f}",
        ]


async def regions(film: str, frames: Sequence[NDArray[np.uint8]], encoder: Encoder, promise: float) -> list[list[str]]:
    """The rows of a film's tiles and of a box in it."""
    rng = np.random.default_rng(1)
    height, width = frames[0].shape[:2]
    middle = np.array([width, height, 3 * width, 3 * height]) / 4
    of_tiles, of_box = Parts(encoder), Parts(encoder)
    tiled, boxed = (Stream(parts.asked, promise, probe_crop=True) for parts in (of_tiles, of_box))
    for frame in frames:
        for box in split_into_tiles(frame, 2):
            await of_tiles.see(tiled.region(str(box)), frame, box)
        sides = np.array([width, height, width, height]) / 2
        left, top, right, bottom = np.rint(middle + _TREMBLE / 2 * sides * rng.standard_normal(4)).astype(int).tolist()
        await of_box.see(boxed.region("box"), frame, (left, top, right, bottom))
    return [of_tiles.row(film, "2 × 2 tiles"), of_box.row(film, "a box that trembles")]


def motion(film: str, frames: Sequence[NDArray[np.uint8]], encoder: Encoder) -> list[str]:
    """The row of tokens that are taken from the frame before."""
    features = [encoder.made(frame).array for frame in frames]
    side = isqrt(len(features[0])) * PATCH  # there may be class tokens, fewer than another row
    grey = [_seen(frame, side) for frame in frames]
    found, took_s = [], 0.0
    for old, new, before, after in zip(features, features[1:], grey, grey[1:], strict=False):
        started = time.process_time()
        guess = warp_features(old, before, after)
        took_s += time.process_time() - started
        still, along = (_cosines(given, new)[-len(guess.residual) :] for given in (old, guess.features))
        mended = along.copy()
        mended[np.argsort(guess.residual)[-len(mended) // 4 :]] = 1
        found.append([still.mean(), along.mean(), mended.mean()])
    means = np.array(found).mean(0)
    return [film, *(f"{mean:.3f}" for mean in means), f"{1000 * took_s / len(found):.0f} ms"]


def _cut(image: NDArray[np.uint8], box: Box) -> NDArray[np.uint8]:
    left, top, right, bottom = box
    return image[top:bottom, left:right]


def _seen(frame: NDArray[np.uint8], side: int) -> NDArray[np.float32]:
    """The square that the encoder sees, in grey."""
    height, width = frame.shape[:2]
    half = _SEEN * min(height, width) / 2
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
    for film in options.clips:
        seen = read_clip(film)
        frames = [shot.pixels() for shot in takewhile(lambda shot: shot.time < options.seconds, seen)]
        parts += asyncio.run(regions(film.stem, frames, encoder, options.promise))
        tokens.append(motion(film.stem, frames, encoder))
        print(*parts[-2:], tokens[-1], sep="\n", flush=True)
    title = f"{encoder.identity}, {FPS:g} frames a second, promise {options.promise:g}"
    headings = ["film", "what", "processor time: each encoded, streams", "saves", "reused", "cosine: mean, least"]
    print("\n" + Table(title, headings, parts).markdown())
    headings = ["film", "tokens as they were", "moved along", "and the worst quarter true", "processor time of moving"]
    print("\n" + Table("the last frame's tokens for the next one", headings, tokens).markdown())
    print(f"On {processor()}, {len(os.sched_getaffinity(0))} cores, load {os.getloadavg()[0]:.0f}.")


if __name__ == "__main__":
    main()
