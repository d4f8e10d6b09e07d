"""Counts the tombstones that a named camera leaves on another member.

    python -m benchmarks.video.camera_writes [CLIP ...] [--keep DIR]

A simulated camera that watches a still scene follows the clips. Frames are labeled with their time in the clip, as a
live camera's would be, so the result does not depend on the speed of this machine.
"""

from __future__ import annotations

import argparse
import asyncio
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from edgecache import Client
from edgecache.client.video.capture.sampling import FPS
from edgecache.client.video.frame_reuse.policy import PROMISE

from benchmarks.support import servers
from benchmarks.support.report import Table
from benchmarks.support.scenes import DOCS, expose, load_photo, read_clip, write_clip

from .reuse import Encoder

MODEL = "dinov2-small?output=pooled"
PROMISES = PROMISE, 0.9
STILL_S = 120
HEADINGS = ["Clip", "Seconds", "Promise", "Reused", "Tombstones", "Per hour"]


def get_url(node: servers.Server) -> str:
    return f"http://127.0.0.1:{node.http[1]}"


async def measure(clip: Path, promise: float, encoder: Encoder, node: servers.Server, other: Client) -> list[str]:
    """Play `clip` on `node`, and return its row."""
    name, started_s = f"{clip.stem} {promise}", time.time()
    before = (await other.stats())["tombstones"]

    def encode(image: object) -> object:
        return encoder.encode(np.asarray(image))[0].array

    # Each run has its own encoder name, so that none finds the labels of another.
    async with Client(get_url(node), encode=encode, encoder=f"camera-{time.time_ns()}", version="1") as client:
        stream = client.stream(name, promise=promise)
        for frame in read_clip(clip):
            await stream.encode_lazily(frame.thumbnail, frame.encoder_input, time=started_s + frame.time)
    # The record of a stream's key frames has one tombstone, however long the camera runs.
    tombstones = (await other.stats())["tombstones"] - before - 1
    seconds = stream.stats.frames / FPS
    reused = stream.stats.reused / stream.stats.frames
    per_hour = tombstones * 3600 / seconds
    return [clip.stem, f"{seconds:.0f}", f"{promise:g}", f"{reused:.0%}", str(tombstones), f"{per_hour:,.0f}"]


async def measure_all(clips: list[Path], encoder: Encoder) -> list[list[str]]:
    with servers.node() as node, servers.node("--seed", f"127.0.0.1:{node.address[1]}") as member:
        async with Client(get_url(member)) as other:
            while len((await other.cluster())["members"]) < 2:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            return [await measure(clip, promise, encoder, node, other) for clip in clips for promise in PROMISES]


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.video.camera_writes", description=__doc__.partition("\n")[0]
    )
    parser.add_argument("clips", nargs="*", type=Path, metavar="CLIP", help="videos to measure")
    parser.add_argument(
        "--keep", type=Path, metavar="DIR", help="save features here, so that later runs need no inference"
    )
    options = parser.parse_args()
    with TemporaryDirectory() as directory:
        scene = load_photo(DOCS / "photos/astronaut.jpg", (640, 360))
        frames = expose(scene, int(STILL_S * FPS), np.random.default_rng(100))
        still = write_clip(Path(directory) / "still scene (simulated).mp4", frames)
        encoder = Encoder(MODEL, options.keep or Path(directory))
        rows = asyncio.run(measure_all([*options.clips, still], encoder))
    print(Table(f"{MODEL}, {FPS:g} frames per second", HEADINGS, rows).markdown())


if __name__ == "__main__":
    main()
