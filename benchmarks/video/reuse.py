"""Compares frame reuse with perfect foresight, and checks each reused frame against its own features.

    python -m benchmarks.video.reuse [CLIP[@START:END] ...] [--encoder SPEC ...] [--promise C ...] [--frames N]
        [--keep DIR] [--ignore-small-changes]

START and END are in seconds. Without clips, simulated cameras are measured. The oracle knows each frame's features in
advance, and encodes a frame only if none that it has encoded is within the promise.

Every frame is encoded once. A stream is charged that time if it requests the frame, in addition to its own time. Both
sides are charged for decoding. The `?output=pooled` variant of a preset is measured on the first token.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import re
import time
from collections.abc import Iterator
from dataclasses import dataclass
from hashlib import sha256
from itertools import islice, takewhile
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from edgecache.client.images.pixel_files import iter_bmp_chunks, pack_bmp_rows
from edgecache.client.images.snapshot import hash_pixels
from edgecache.client.video.capture.raw_frames import RawFrame
from edgecache.client.video.frame_reuse.policy import PROMISE
from edgecache.client.video.frame_reuse.stream import Stream
from edgecache.encoder.load import load
from edgecache.protocol.features import Features, Source
from edgecache.protocol.keys import FeatureKey
from edgecache.protocol.pooling import PRESET_NAMES, normalize
from numpy.typing import NDArray

from benchmarks.support.report import Table, processor
from benchmarks.support.scenes import Pixels, make_clips, read_clip

TRIAL_HEADINGS = ("Promise", "Oracle", "Reused", "Below the promise", "Speedup")
_EXCERPT = re.compile(r"(.+)@([\d.]*):([\d.]*)")


class Encoder:
    """Encodes images and measures the CPU time. With a `directory`, both results are saved there for later runs."""

    def __init__(self, spec: str, directory: Path | None = None) -> None:
        self._encoder = load(spec, 1)
        self._directory = directory
        self.identity = self._encoder.identity

    def encode(self, pixels: Pixels) -> tuple[Features, float]:
        key = FeatureKey(hash_pixels(pixels), self.identity)
        name = sha256(key.digest + self.identity.digest).hexdigest()
        path = None if self._directory is None else self._directory / f"{name}.npz"
        if path is not None and path.exists():
            with np.load(path) as saved:
                array, cpu_s = saved["array"], float(saved["cpu_s"])
        else:
            started = time.process_time()
            height, width = pixels.shape[:2]
            file = b"".join(iter_bmp_chunks(width, height, lambda start, end: pack_bmp_rows(pixels[start:end])))
            (array,) = self._encoder.encode_batch([file])
            assert isinstance(array, np.ndarray), array
            cpu_s = time.process_time() - started
            if path is not None:
                path.parent.mkdir(parents=True, exist_ok=True)
                np.savez(path, array=array, cpu_s=cpu_s)
        return Features(array, key, 1.0, "float32", Source.ENCODER, ""), cpu_s


class Trial:
    """One stream and its oracle on one clip. They see the first `tokens` tokens of each frame, or all if it is None."""

    def __init__(
        self, encoder: Encoder, promise: float, tokens: int | None, ignore_small_changes: bool = False
    ) -> None:
        self._encoder = encoder
        self._promise = promise
        self._tokens = tokens
        self._stream = Stream(self._encode, promise, probe_crop=True, ignore_small_changes=ignore_small_changes)
        self._oracle_keys: list[NDArray[np.float32]] = []
        self.frames = self.below = 0
        self._baseline_s = self._stream_s = 0.0

    @property
    def reused(self) -> int:
        return self._stream.stats.reused

    async def present(self, frame: EncodedFrame) -> None:
        self._frame = frame
        actual = self._flatten(frame.features)
        if all(actual @ key < self._promise for key in reversed(self._oracle_keys)):
            self._oracle_keys.append(actual)
        started = time.process_time()
        result = await self._stream.encode_lazily(frame.raw.thumbnail, frame.raw.encoder_input)
        self._stream_s += time.process_time() - started + frame.decoding_s
        self._baseline_s += frame.decoding_s + frame.encoding_s
        self.frames += 1
        self.below += result.reused_from is not None and actual @ self._flatten(result) < self._promise

    def summarize(self) -> list[str]:
        """Return the cells under `TRIAL_HEADINGS`."""
        oracle = self.frames - len(self._oracle_keys)
        return [
            f"{self._promise:g}",
            f"{oracle / self.frames:.0%}",
            f"{self.reused / self.frames:.0%}",
            f"{self.below} of {self.reused}",
            f"{self._baseline_s / self._stream_s:.2f}×",
        ]

    async def _encode(self, pixels: Any) -> Features:
        if pixels is self._frame.raw.pixels():
            features = self._frame.features
            self._stream_s += self._frame.encoding_s
        else:  # A cluster encodes the test images that detect the crop once, not for each camera.
            started = time.process_time()
            features, _ = self._encoder.encode(pixels)
            self._stream_s -= time.process_time() - started
        return Features(features.array[: self._tokens], features.key, 1.0, "float32", Source.ENCODER, "")

    def _flatten(self, features: Features) -> NDArray[np.float32]:
        """Scale the tokens so that the inner product of two frames is their mean cosine."""
        tokens = features.array[: self._tokens]
        return normalize(tokens).ravel() / np.float32(math.sqrt(len(tokens)))


@dataclass(frozen=True)
class EncodedFrame:
    raw: RawFrame
    features: Features
    decoding_s: float
    encoding_s: float
    """Includes the conversion to RGB, which a reused frame does not need."""


def encode_clip(clip: str, encoder: Encoder) -> Iterator[EncodedFrame]:
    """Yield the sampled frames of `clip`, which is a path with an optional `@START:END`."""
    path, start, end = match.groups() if (match := _EXCERPT.fullmatch(clip)) else (clip, "", "")
    started = time.process_time()
    for frame in takewhile(lambda frame: frame.time < float(end or math.inf), read_clip(Path(path))):
        if frame.time >= float(start or 0):
            decoded = time.process_time()
            pixels = frame.pixels()
            converted = time.process_time()
            features, encoding_s = encoder.encode(pixels)
            yield EncodedFrame(frame, features, decoded - started, converted - decoded + encoding_s)
        started = time.process_time()


async def measure(
    clip: str, encoder: Encoder, outputs: dict[str, int | None], options: argparse.Namespace
) -> list[list[str]]:
    """Return a table row for each promise and each of `outputs` on `clip`."""
    trials = {
        name: [Trial(encoder, promise, tokens, options.ignore_small_changes) for promise in options.promise]
        for name, tokens in outputs.items()
    }
    frames = 0
    for frame in islice(encode_clip(clip, encoder), options.frames):
        frames += 1
        for row in trials.values():
            for trial in row:
                await trial.present(frame)
    if not frames:
        raise SystemExit(f"{clip}: no frames in this excerpt")
    rows = []
    for name, group in trials.items():
        rows += [[Path(clip).name, str(frames), name, *trial.summarize()] for trial in group]
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.video.reuse", description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("clips", nargs="*", metavar="CLIP[@START:END]", help="videos to measure instead of the simulated ones")
    add("--encoder", nargs="+", default=["dinov2-small"], metavar="SPEC")
    add("--promise", nargs="+", type=float, default=[PROMISE, 0.95, 0.9], metavar="C")
    add("--frames", type=int, metavar="N", help="per clip (default: all, or 60 of a simulated clip)")
    add("--keep", type=Path, metavar="DIR", help="save features here, so that later runs need no inference")
    add("--ignore-small-changes", action="store_true", help="measure streams with that option")
    options = parser.parse_args()
    headings = ["Clip", "Frames", "Output", *TRIAL_HEADINGS]
    with TemporaryDirectory() as directory:
        clips = options.clips or make_clips(Path(directory), options.frames or 60, np.random.default_rng(100))
        for spec in options.encoder:
            encoder = Encoder(spec, options.keep or Path(directory))
            outputs = {"tokens": None, "pooled": 1} if spec in PRESET_NAMES else {"all": None}
            rows = [row for clip in clips for row in asyncio.run(measure(str(clip), encoder, outputs, options))]
            title = f"{spec}, one thread of {processor()}"
            print(Table(title, headings, rows).markdown(), flush=True)


if __name__ == "__main__":
    main()
