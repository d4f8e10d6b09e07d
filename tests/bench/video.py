"""What a stream saves: processor time of encoding each frame wholly, over that of a stream that reuses features.

    python -m tests.bench.video DIRECTORY [--encoder SPEC] [--whole SPEC] [--fps N] [--promise C] [--seconds S]

Each film is seen once. For every frame that is looked at, the encoder runs, and its time counts for "each encoded"; for
the stream it counts where the stream asked for it, beside the stream's own time. So both have the same load, and each
reused feature is compared with what the encoder made of that very frame. Decoding is the same for both.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any

import numpy as np
from edgecache.client.images.pixel_files import iter_bmp_chunks, pack_bmp_rows
from edgecache.client.images.snapshot import hash_pixels
from edgecache.client.video.center_crop import detect_crop
from edgecache.client.video.decoding import read_frames
from edgecache.client.video.reuse import PROMISE, ReuseStats
from edgecache.client.video.sampling import FPS
from edgecache.client.video.sources import parse_source
from edgecache.client.video.stream import Stream
from edgecache.encoder.load import load
from edgecache.protocol.features import Features, Source
from edgecache.protocol.keys import FeatureKey

from .report import Table, processor

FILMS = (".mp4", ".mkv", ".mov", ".avi", ".webm", ".ts")


class Encoder:
    """An encoder that makes each picture's features once, and counts what that takes and which program wanted it."""

    def __init__(self, spec: str) -> None:
        self._encoder = load(spec, 1)
        self.identity = self._encoder.identity
        self._known: dict[bytes, Features] = {}
        self._frame: Any = None
        self._took_s = 0.0
        self.asked_s = 0.0

    def frame(self, shot: Any) -> tuple[Features, float]:
        """The features of the next frame, and the processor time of its colours, its scaling and its encoding."""
        started = time.process_time()
        self._frame = shot.pixels()
        features = self.made(self._frame)
        self._took_s = time.process_time() - started
        self._own = features
        return features, self._took_s

    async def asked(self, pixels: Any) -> Features:
        """What a stream asks for: of the frame, whose time counts then, or of the pictures that show what is seen."""
        if pixels is self._frame:
            self.asked_s += self._took_s
            return self._own
        digest = hash_pixels(pixels)
        if digest not in self._known:
            self._known[digest] = self.made(pixels)
        return self._known[digest]

    def made(self, pixels: Any) -> Features:
        height, width = pixels.shape[:2]
        file = b"".join(iter_bmp_chunks(width, height, lambda start, end: pack_bmp_rows(pixels[start:end])))
        (array,) = self._encoder.encode_batch([file])
        assert isinstance(array, np.ndarray), array
        return Features(array, FeatureKey(sha256(file).digest(), self.identity), 1.0, "float32", Source.ENCODER, "")


@dataclass
class Result:
    """One film."""

    name: str
    stats: ReuseStats | None = None
    each_s: float = 0.0
    stream_s: float = 0.0
    decoding_s: float = 0.0
    cosines: list[float] = field(default_factory=list)

    def row(self, promise: float) -> list[str]:
        assert self.stats is not None
        cosines = np.array(self.cosines)
        return [
            self.name,
            f"{len(cosines)}",
            f"{1000 * self.each_s / len(cosines):.0f}, {1000 * self.stream_s / len(cosines):.0f} ms",
            f"**{self.each_s / self.stream_s:.2f} ×**",
            f"{(self.each_s + self.decoding_s) / (self.stream_s + self.decoding_s):.2f} ×",
            f"{self.stats.reused / self.stats.frames:.0%}",
            f"{cosines.mean():.4f}, {cosines.min():.3f}",
            f"{(cosines < promise).mean():.1%}, {(cosines < 0.98).mean():.1%}",
            f"{self.stats.broken} of {self.stats.checks}",
        ]


HEADINGS = [
    *("film", "frames", "processor time a frame: each encoded, stream", "saves", "with decoding", "reused"),
    *("tokens' cosine: mean, least", "below the promise, below .98", "checks that broke it"),
]


class Taker:
    """Takes whatever comes, on this thread."""

    latest_only = False

    def wait(self, seconds: float) -> bool:
        return False


async def measure(film: Path, encoder: Encoder, whole: Encoder, fps: float, promise: float, seconds: float) -> Result:
    """See `film` once, by a stream with `encoder`, and each frame by `whole`."""
    result, stream = Result(film.stem), Stream(encoder.asked, promise, probe_crop=True)
    frames: Iterator[Any] = read_frames(parse_source(film), fps, Taker())  # type: ignore[arg-type]
    while True:
        started = time.process_time()
        shot = next(frames, None)
        result.decoding_s += time.process_time() - started
        if shot is None or shot.time > seconds:
            break
        own, took_s = whole.frame(shot)
        result.each_s += took_s
        if encoder is not whole:
            encoder.frame(shot)
        encoder.asked_s = 0.0
        started = time.process_time()
        given = await stream.encode_lazily(shot.thumbnail, shot.encoder_input)
        result.stream_s += time.process_time() - started + encoder.asked_s
        a, b = own.array, given.array
        lengths = np.linalg.norm(a, axis=1) * np.linalg.norm(b, axis=1)
        result.cosines.append(float(((a * b).sum(1) / np.maximum(lengths, 1e-12)).mean()))
    result.stats = stream.stats
    return result


def main() -> None:
    """Read the command line, measure, print the table."""
    parser = argparse.ArgumentParser(prog="python -m tests.bench.video", description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("directory", type=Path, help="films, such as your own cameras'")
    add("--encoder", default="edgecache/tiny", metavar="SPEC", help="as of edgecache-node (edgecache/tiny)")
    add("--whole", metavar="SPEC", help="what to compare with, if ENCODER takes short cuts (the same)")
    add("--fps", type=float, default=FPS)
    add("--promise", type=float, default=PROMISE)
    add("--seconds", type=float, default=60.0, metavar="S", help="of each film (60)")
    options = parser.parse_args()
    films = sorted(path for path in options.directory.iterdir() if path.suffix.lower() in FILMS)
    if not films:
        parser.error(f"{options.directory}: no films in there ({' '.join(FILMS)})")
    encoder, rows = Encoder(options.encoder), []
    whole = encoder if options.whole is None else Encoder(options.whole)
    asyncio.run(detect_crop(encoder.asked))  # a cluster encodes these few pictures once, not for each camera
    for film in films:
        result = asyncio.run(measure(film, encoder, whole, options.fps, options.promise, options.seconds))
        rows.append(result.row(options.promise))
        print(" | ".join(rows[-1]), flush=True)
    against = "" if whole is encoder else f", compared with {whole.identity}"
    title = f"{encoder.identity}{against}, {options.fps:g} frames a second, promise {options.promise:g}"
    print("\n" + Table(title, HEADINGS, rows).markdown())
    print(f"On {processor()}, {len(os.sched_getaffinity(0))} cores, load {os.getloadavg()[0]:.0f}.")


if __name__ == "__main__":
    main()
