"""Benchmark images: square crops of photographs."""

from __future__ import annotations

import io
from pathlib import Path

import numpy as np
from numpy.typing import NDArray
from PIL import Image

BUNDLED = Path(__file__).parents[2] / "docs" / "photos"
PER_PHOTOGRAPH = 12
SIDE = 256

Pixels = NDArray[np.uint8]  # (SIDE, SIDE, 3)


def photographs(directory: Path) -> list[Pixels]:
    """Return PER_PHOTOGRAPH crops of each photograph in `directory`, covering 50% to 95% of its shorter side."""
    rng, crops = np.random.default_rng(0), []
    for path in sorted(directory.iterdir()):
        if path.suffix.lower() not in (".jpg", ".jpeg", ".png"):
            continue
        with Image.open(path) as image:
            photo = image.convert("RGB")
        for _ in range(PER_PHOTOGRAPH):
            side = int(min(photo.size) * rng.uniform(0.5, 0.95))
            left, top = (int(rng.integers(0, length - side)) for length in photo.size)
            tile = photo.crop((left, top, left + side, top + side)).resize((SIDE, SIDE), Image.Resampling.BICUBIC)
            crops.append(np.asarray(tile))
    assert crops, f"no photographs in {directory}"
    return crops


def png(pixels: Pixels) -> bytes:
    """The image file that decodes to exactly these pixels."""
    file = io.BytesIO()
    Image.fromarray(pixels).save(file, "PNG", compress_level=1)
    return file.getvalue()
