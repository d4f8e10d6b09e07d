"""Measures the CPU time that frame reuse saves, and checks each reused frame against its own features.

    python -m benchmarks.video [CLIP ...] [--encoder SPEC ...] [--promise C ...] [--frames N]

Every frame is encoded once. A stream is charged that time if it requests the frame, in addition to its own time. Both
sides are charged for decoding.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from edgecache.client.images.pixel_files import iter_bmp_chunks, pack_bmp_rows
from edgecache.client.images.snapshot import hash_pixels
from edgecache.client.video.center_crop import detect_crop
from edgecache.client.video.reuse import PROMISE
from edgecache.client.video.stream import Stream
from edgecache.encoder.load import load
from edgecache.protocol.features import Features, Source
from edgecache.protocol.keys import FeatureKey

from .report import Table, processor
from .scenes import make_clips, read_clip


class Encoder:
    """Encodes each image once, and tracks the time to charge to the stream that requests it."""

    def __init__(self, spec: str) -> None:
        self._encoder = load(spec, 1)
        self.identity = self._encoder.identity
        self._cache: dict[bytes, Features] = {}
        self._frame: Any = None
        self._frame_s = 0.0
        self.charged_s = 0.0

    def frame(self, frame: Any) -> tuple[Features, float]:
        """Return the next frame's features, and the CPU time of color conversion, scaling and encoding."""
        started = time.process_time()
        self._frame = frame.pixels()
        features = self.encode(self._frame)
        self._frame_s = time.process_time() - started
        self._frame_features = features
        return features, self._frame_s

    async def encode_for_stream(self, pixels: Any) -> Features:
        """Encode for a stream. The current frame is charged at its measured time, and probe images are cached."""
        if pixels is self._frame:
            self.charged_s += self._frame_s
            return self._frame_features
        digest = hash_pixels(pixels)
        if digest not in self._cache:
            self._cache[digest] = self.encode(pixels)
        return self._cache[digest]

    def encode(self, pixels: Any) -> Features:
        height, width = pixels.shape[:2]
        file = b"".join(iter_bmp_chunks(width, height, lambda start, end: pack_bmp_rows(pixels[start:end])))
        (array,) = self._encoder.encode_batch([file])
        assert isinstance(array, np.ndarray), array
        return Features(array, FeatureKey(sha256(file).digest(), self.identity), 1.0, "float32", Source.ENCODER, "")


@dataclass
class Trial:
    """One stream's results on one clip."""

    promise: float
    stream: Stream
    cpu_s: float = 0.0
    reused_cosines: list[float] = field(default_factory=list)

    def summarize(self, baseline_s: float, best_cosines: list[float]) -> list[str]:
        violations = sum(cosine < self.promise for cosine in self.reused_cosines)
        possible = sum(cosine >= self.promise for cosine in best_cosines)
        return [f"**{baseline_s / self.cpu_s:.1f}×**", f"{possible} / {len(self.reused_cosines)} / {violations}"]


async def measure(clip: Path, encoder: Encoder, promises: list[float], count: int) -> list[str]:
    """Return the table row for the first `count` frames of `clip`."""
    trials = [Trial(promise, Stream(encoder.encode_for_stream, promise, probe_crop=True)) for promise in promises]
    frames, baseline_s, earlier, best_cosines = read_clip(clip), 0.0, [], []
    for _ in range(count):
        started = time.process_time()
        if (frame := next(frames, None)) is None:
            break
        decoding_s = time.process_time() - started
        features, encoding_s = encoder.frame(frame)
        baseline_s += decoding_s + encoding_s
        actual = _normalize(features)
        best_cosines.append(max((float((actual * other).sum()) for other in earlier), default=-1))
        earlier.append(actual)
        for trial in trials:
            encoder.charged_s, started = 0.0, time.process_time()
            result = await trial.stream.encode_lazily(frame.thumbnail, frame.encoder_input)
            trial.cpu_s += time.process_time() - started + encoder.charged_s + decoding_s
            if result.reused_from is not None:
                trial.reused_cosines.append(float((actual * _normalize(result)).sum()))
    cells = [cell for trial in trials for cell in trial.summarize(baseline_s, best_cosines)]
    return [clip.stem, str(len(earlier)), f"{1000 * baseline_s / len(earlier):.0f} ms", *cells]


def _normalize(features: Features) -> Any:
    """Scale the tokens so that the inner product of two frames is their mean cosine."""
    return features.array / np.linalg.norm(features.array, axis=1, keepdims=True) / len(features.array) ** 0.5


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.video", description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("clips", type=Path, nargs="*", help="videos to measure in addition to the built-in ones")
    add("--encoder", nargs="+", default=["dinov2-small", "siglip-base"], metavar="SPEC")
    add("--promise", nargs="+", type=float, default=[PROMISE, 0.95, 0.8], metavar="C")
    add("--frames", type=int, default=60, metavar="N", help="per clip (default: 60)")
    options = parser.parse_args()
    headings = ["Clip", "Frames", "CPU per frame"]
    headings += [
        text for promise in options.promise for text in (f"Saving at {promise:g}", "Possible / reused / below")
    ]
    with TemporaryDirectory() as directory:
        clips = make_clips(Path(directory), options.frames, np.random.default_rng(100)) + options.clips
        for spec in options.encoder:
            encoder = Encoder(spec)
            asyncio.run(
                detect_crop(encoder.encode_for_stream)
            )  # A cluster encodes the test images once, not for each camera.
            rows = [asyncio.run(measure(clip, encoder, options.promise, options.frames)) for clip in clips]
            print(Table(f"{spec}, one thread of {processor()}", headings, rows).markdown(), flush=True)


if __name__ == "__main__":
    main()
