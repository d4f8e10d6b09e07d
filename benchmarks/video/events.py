"""Counts the small objects and changes of text that force an encode on their first frame.

    python -m benchmarks.video.events [CLIP ...] [--trials N] [--seed N]

A trial is two frames of a clip followed by the second one with an event drawn in, all compressed with H.264. It counts
only if the first two show no local change, and succeeds if the third can reuse neither of them at any promise. Only
the encoder's crop matters for this, so no model is loaded. A vibrating camera moves after the first frame.
"""

from __future__ import annotations

import argparse
import asyncio
import math
from collections.abc import Iterator
from itertools import islice, pairwise, product
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
from edgecache.client.video.frame_reuse.center_crop import SMALLEST_CROP

from benchmarks.support.report import Table
from benchmarks.support.scenes import Pixels, draw_counters, draw_person, make_clips, read_clip, shift, write_clip

_CROPS = {"dinov2-small": SMALLEST_CROP, "siglip-base": None}
_EVENTS = ("Person", 0.1), ("Person", 0.05), ("One digit", 0.05), ("One digit", 0.03)
_VIBRATIONS = {"Still": 0.0, "Vibrating": 0.002}  # The standard deviation, as a fraction of the frame's height.


def stage(
    frames: list[Pixels], event: str, fraction: float, vibration: float, rng: np.random.Generator
) -> Iterator[Pixels]:
    for first, second in pairwise(frames):
        if event == "Person":
            before, after = first, [second, draw_person(second, fraction, rng, SMALLEST_CROP)]
        else:
            seed = rng.integers(2**32)
            before = draw_counters((first, first), fraction, np.random.default_rng(seed), SMALLEST_CROP)[0]
            after = draw_counters((second, second), fraction, np.random.default_rng(seed), SMALLEST_CROP)
        yield before
        across, down = rng.normal(0, vibration, 2)
        yield from (shift(frame, across, down) if vibration else frame for frame in after)


async def count_detections(clip: Path) -> np.ndarray:
    """Return the successful and the valid trials for each crop."""
    counts, frames = np.zeros((len(_CROPS), 2), int), read_clip(clip)
    while trial := list(islice(frames, 3)):
        for row, crop in zip(counts, _CROPS.values(), strict=True):
            first, second, third = filter(None, [await frame.thumbnail(crop) for frame in trial])
            if math.isfinite(second.distance(first)):
                row += math.isinf(min(third.distance(first), third.distance(second))), 1
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.video.events", description=__doc__.partition("\n")[0])
    parser.add_argument("clips", type=Path, nargs="*", help="videos to measure in addition to the built-in ones")
    parser.add_argument("--trials", type=int, default=40, metavar="N", help="per clip and event (default: 40)")
    parser.add_argument("--seed", type=int, default=100, metavar="N")
    options = parser.parse_args()
    cases = list(product(_VIBRATIONS, _EVENTS))
    rng, counts = np.random.default_rng(options.seed), np.zeros((len(cases), len(_CROPS), 2), int)
    with TemporaryDirectory() as directory:
        for clip in make_clips(Path(directory), options.trials + 1, rng) + options.clips:
            frames = [frame.pixels() for frame in islice(read_clip(clip), options.trials + 1)]
            for index, (camera, event) in enumerate(cases):
                staged = write_clip(Path(directory) / "staged.mp4", stage(frames, *event, _VIBRATIONS[camera], rng))
                counts[index] += asyncio.run(count_detections(staged))
    rows = [
        [camera, event, f"{fraction:.0%}", *(f"{found} of {valid}" for found, valid in row)]
        for (camera, (event, fraction)), row in zip(cases, counts, strict=True)
    ]
    print(Table("Encoded on the first frame", ["Camera", "Change", "Height", *_CROPS], rows).markdown())


if __name__ == "__main__":
    main()
