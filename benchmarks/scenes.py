"""Simulated static cameras, and small events to draw into their frames."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
from edgecache.client.video.raw_frames import RawFrame
from edgecache.client.video.recordings import read_video
from edgecache.client.video.sampling import FPS
from edgecache.client.video.sources import parse_source
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageFont, ImageOps

from tests.client.video.films import film

Pixels = NDArray[np.uint8]
DOCS = Path(__file__).parents[1] / "docs"
_CAMERAS = ("chelsea.png", 1), ("astronaut.jpg", 2), ("chelsea.png", 4)


def read_clip(path: Path) -> Iterator[RawFrame]:
    return read_video(parse_source(path), FPS)


def write_clip(path: Path, frames: Iterable[Pixels]) -> Path:
    """Compress `frames` as an IP camera would: H.264 at the default quality, with an intra frame every 4 s."""
    return film(path, frames, int(FPS), codec="libx264", g="20", preset="veryfast", tune="zerolatency", threads="1")


def make_clips(directory: Path, count: int, rng: np.random.Generator) -> list[Path]:
    """Record `count` frames from each simulated camera, and return these clips and the bundled one."""
    clips = []
    for name, noise in _CAMERAS:
        photo = DOCS / "photos" / name
        frames = expose(load_photo(photo), count, rng, noise)
        clips.append(write_clip(directory / f"static {photo.stem}, noise {noise}.mp4", frames))
    return [*clips, DOCS / "corridor.mp4"]


def load_photo(path: Path, size: tuple[int, int] = (1280, 720)) -> Pixels:
    with Image.open(path) as image:
        return np.asarray(ImageOps.fit(image.convert("RGB"), size))


def expose(scene: Pixels, count: int, rng: np.random.Generator, noise: float = 2) -> Iterator[Pixels]:
    """Yield frames of `scene` with Gaussian sensor noise whose standard deviation is `noise` levels."""
    for _ in range(count):
        grain = noise * rng.standard_normal((*scene.shape[:2], 1), np.float32)
        yield np.clip(scene + (grain + 0.5), 0, 255).astype(np.uint8)


def draw_person(frame: Pixels, fraction: float, rng: np.random.Generator, crop: float | None = None) -> Pixels:
    """Add a figure in random colors, `fraction` of the frame high, at a random place within the center crop."""
    image, height = Image.fromarray(frame), fraction * len(frame)
    x, y = _pick_place(frame, 0.28 * height, height, rng, crop)
    shirt, trousers = (tuple(rng.integers(20, brightest, 3).tolist()) for brightest in (220, 110))
    skin = tuple(round(level) for level in np.array([200, 160, 130]) * rng.uniform(0.4, 1.1))

    def box(left: float, top: float, right: float, bottom: float) -> list[float]:
        return [x + left * height, y + top * height, x + right * height - 1, y + bottom * height - 1]

    draw = ImageDraw.Draw(image)
    draw.ellipse(box(0.05, 0, 0.23, 0.18), skin)
    draw.rectangle(box(0, 0.18, 0.28, 0.56), shirt)
    for left in 0, 0.18:
        draw.rectangle(box(left, 0.56, left + 0.1, 1), trousers)
    return np.asarray(image)


def draw_counters(
    frames: tuple[Pixels, Pixels], fraction: float, rng: np.random.Generator, crop: float | None = None
) -> list[Pixels]:
    """Add a label to both frames that differs in one digit. The font size is `fraction` of the frame's height."""
    size = fraction * len(frames[0])
    x, y = _pick_place(frames[0], 4 * size, 1.3 * size, rng, crop)
    paper, ink = rng.permutation(["#eee", "#222"]).tolist()
    images = [Image.fromarray(frame) for frame in frames]
    for image, digit in zip(images, rng.permutation(10), strict=False):
        draw = ImageDraw.Draw(image)
        draw.rectangle([x, y, x + 4 * size, y + 1.3 * size], paper)
        draw.text((x, y), f"Gate 1{digit}", ink, ImageFont.load_default(size))
    return [np.asarray(image) for image in images]


def _pick_place(frame: Pixels, width: float, height: float, rng: np.random.Generator, crop: float | None) -> list[int]:
    """Return the top left corner of a random box of the given size within the center crop."""
    size = np.array(frame.shape[1::-1])
    margin = np.zeros(2) if crop is None else (size - crop * size.min()) / 2
    return [round(value) for value in rng.uniform(margin, size - margin - (width, height))]
