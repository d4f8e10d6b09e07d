"""Generates the files that the indexing benchmark reads, from the manual's photographs."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pillow_heif
from PIL import Image, ImageDraw, ImageOps
from PIL.ExifTags import IFD, Base

from .images import BUNDLED

KEPT = Path(sys.prefix) / "benchmarks"
SIZE = (4032, 3024)


def enlarge(photo, size, noise_levels):
    """Return `photo` at `size`, with a sensor's noise, which decides the size of its file."""
    noise = np.random.default_rng(0).normal(0, noise_levels, (size[1], size[0], 1)).astype(np.int16)
    return Image.fromarray((np.asarray(ImageOps.fit(photo, size)) + noise).clip(0, 255).astype(np.uint8))


def make_exif(orientation=1):
    exif = Image.Exif()
    exif.update({Base.Make: "Example", Base.Model: "Phone", Base.Orientation: orientation})
    exif[IFD.Exif] = {Base.DateTimeOriginal: "2024:06:01 12:00:00", Base.OffsetTimeOriginal: "+02:00"}
    return exif.tobytes()


def save_jpeg(photo, path):
    enlarge(photo, SIZE, 4.5).save(path, "JPEG", quality=92, exif=make_exif())


def save_heic(photo, path):
    heif = pillow_heif.from_pillow(enlarge(photo, SIZE, 4.5))
    heif.save(path, quality=50, exif=make_exif(), tile_size=512, enc_params={"preset": "ultrafast"})


def save_screenshot(photo, path):
    screen = Image.new("RGBA", (2880, 1800), "white")
    screen.paste(ImageOps.fit(photo, (1440, 1080)), (1360, 360))
    ImageDraw.Draw(screen).text((80, 80), (BUNDLED.parents[1] / "LICENSE").read_text()[:3000], "black", font_size=28)
    screen.save(path, "PNG")


def save_png(photo, path):
    enlarge(photo, (2016, 1512), 3).save(path, "PNG")


def save_frame(photo, path):
    enlarge(photo, (1920, 1080), 3).save(path, "JPEG", quality=85)


class Kind(NamedTuple):
    name: str
    suffix: str
    files: int
    """How many to index in a round."""
    save: Callable[[Image.Image, Path], None]


KINDS = (
    Kind("12-megapixel JPEGs", ".jpg", 40, save_jpeg),
    Kind("12-megapixel HEICs", ".heic", 6, save_heic),
    Kind("2880 × 1800 PNG screenshots", ".png", 18, save_screenshot),
    Kind("3-megapixel PNG photographs", ".png", 12, save_png),
    Kind("1080p JPEG frames", ".jpg", 40, save_frame),
)


def read_originals(kind):
    """Return a file of this kind for each photograph. The files are generated once and kept."""
    (folder := KEPT / kind.name).mkdir(parents=True, exist_ok=True)
    files = []
    for source in sorted(path for path in BUNDLED.iterdir() if path.suffix in (".jpg", ".png")):
        path, partial = folder / (source.stem + kind.suffix), folder / "partial"
        if not path.exists():
            kind.save(Image.open(source).convert("RGB"), partial)
            partial.rename(path)
        files.append(path.read_bytes())
    return files


def fill_folder(folder, kind, count):
    """Write `count` files that no node has seen."""
    originals = read_originals(kind)
    for number in range(count):
        trailer = b"\0\0\0\x18free" + os.urandom(16)  # This is a padding box in HEIC. The other decoders stop earlier.
        (folder / f"{number:04}{kind.suffix}").write_bytes(originals[number % len(originals)] + trailer)
    os.sync()  # Writeback would compete with the first contender.
