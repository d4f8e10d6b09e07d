"""Simulated static cameras, and small events to draw into their frames."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

import numpy as np
from edgecache.client.video.capture.raw_frames import RawFrame
from edgecache.client.video.capture.recordings import read_video
from edgecache.client.video.capture.sampling import FPS
from edgecache.client.video.capture.sources import parse_source
from numpy.typing import NDArray
from PIL import Image, ImageDraw, ImageFont, ImageOps

from tests.client.video.films import film

Pixels = NDArray[np.uint8]
DOCS = Path(__file__).parents[2] / "docs"
_PADDING = 16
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
    poses = sway(load_photo(DOCS / "photos/astronaut.jpg", (640, 360)), count, rng)
    frames = (frame for pose in poses for frame in expose(pose, 1, rng, 1))
    return [*clips, write_clip(directory / "swaying astronaut.mp4", frames), DOCS / "corridor.mp4"]


def load_photo(path: Path, size: tuple[int, int] = (1280, 720)) -> Pixels:
    with Image.open(path) as image:
        return np.asarray(ImageOps.fit(image.convert("RGB"), size))


def expose(scene: Pixels, count: int, rng: np.random.Generator, noise: float = 2) -> Iterator[Pixels]:
    """Yield frames of `scene` with Gaussian sensor noise whose standard deviation is `noise` levels."""
    for _ in range(count):
        grain = noise * rng.standard_normal((*scene.shape[:2], 1), np.float32)
        yield np.clip(scene + (grain + 0.5), 0, 255).astype(np.uint8)


def sway(scene: Pixels, count: int, rng: np.random.Generator) -> Iterator[Pixels]:
    """Yield frames in which two parts of `scene` drift by about 1% of its height, like a person who sits still."""
    height, width = scene.shape[:2]
    grid = np.mgrid[:height, :width].astype(np.float32)
    parts = [
        np.exp(-((np.hypot(grid[0] - y * height, grid[1] - x * width) / (radius * height)) ** 4))
        for x, y, radius in ((0.44, 0.2, 0.2), (0.4, 0.75, 0.25))
    ]
    offsets = np.zeros((len(parts), 2))
    for _ in range(count):
        offsets = 0.9 * offsets + 0.003 * height * rng.lognormal(-0.5, 0.8) * rng.standard_normal(offsets.shape)
        source = grid + sum(part * offset[:, None, None] for part, offset in zip(parts, offsets, strict=True))
        y, x = (np.clip(axis, 0, side - 1.001) for axis, side in zip(source, (height, width), strict=True))
        top, left, down, across = y.astype(int), x.astype(int), y[..., None] % 1, x[..., None] % 1
        upper, lower = (scene[row, left] * (1 - across) + scene[row, left + 1] * across for row in (top, top + 1))
        yield np.rint(upper * (1 - down) + lower * down).astype(np.uint8)


def shift(frame: Pixels, across: float, down: float) -> Pixels:
    """Displace `frame` by these fractions of its height, as a vibrating camera does."""
    matrix = 1, 0, across * len(frame), 0, 1, down * len(frame)
    padded = Image.fromarray(np.pad(frame, ((_PADDING, _PADDING), (_PADDING, _PADDING), (0, 0)), "edge"))
    moved = padded.transform(padded.size, Image.Transform.AFFINE, matrix, Image.Resampling.BILINEAR)
    return np.asarray(moved)[_PADDING:-_PADDING, _PADDING:-_PADDING]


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
