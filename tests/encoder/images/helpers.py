"""Creates image files and decodes them."""

from __future__ import annotations

import io
from typing import Any

import numpy as np
import pytest
from edgecache.encoder.images.decoding import decode_image
from numpy.typing import NDArray
from PIL import Image, features

# Four colors that distinguish all eight orientations.
CORNERS = Image.fromarray(
    np.kron(
        np.array([[[220, 20, 30], [20, 30, 220]], [[20, 200, 40], [128, 128, 128]]], np.uint8),
        np.ones((48, 64, 1), np.uint8),
    )
)


def saved(image: Image.Image, format: str = "PNG", **options: Any) -> bytes:
    file = io.BytesIO()
    image.save(file, format, **options)
    return file.getvalue()


def file_of(kind: str, image: Image.Image = CORNERS, orientation: int = 1) -> bytes:
    if kind == "HEIF":
        pytest.importorskip("pillow_heif").register_heif_opener()
    elif not features.check("avif"):
        pytest.skip("this Pillow was built without AVIF")
    exif = Image.Exif()
    exif[0x0112], exif[0x010F] = orientation, "a maker"
    return saved(image, kind, quality=90, exif=exif.tobytes())


def noise(height: int, width: int, channels: int = 3) -> NDArray[np.uint8]:
    return np.random.default_rng(1).integers(0, 256, (height, width, channels), dtype=np.uint8)


def pixels_of(data: bytes) -> NDArray[np.uint8]:
    image = decode_image(data)
    assert image.mode == "RGB"
    return np.asarray(image)
