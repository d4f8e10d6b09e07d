"""Tests for thumbnails of every supported image type."""

from __future__ import annotations

import io
from pathlib import Path

import numpy as np
import pytest
from edgecache.client.video.frame_reuse.thumbnails import make_thumbnail
from PIL import Image

# A scene without fine detail, as wide as a camera's.
ROWS, COLUMNS = np.mgrid[0:360, 0:640]
PIXELS = np.stack([ROWS * 255 // 359, COLUMNS * 255 // 639, (ROWS + COLUMNS) * 255 // 998], axis=2).astype(np.uint8)
IMAGE = Image.fromarray(PIXELS)


def file(form: str) -> bytes:
    written = io.BytesIO()
    IMAGE.save(written, form)
    return written.getvalue()


async def test_all_image_types_give_nearly_the_same_thumbnail(tmp_path: Path) -> None:
    (tmp_path / "frame.jpg").write_bytes(file("JPEG"))
    forms = [
        IMAGE,
        memoryview(PIXELS),
        file("PNG"),
        file("JPEG"),
        tmp_path / "frame.jpg",
        str(tmp_path / "frame.jpg"),
    ]
    expected = await make_thumbnail(PIXELS)
    assert expected is not None
    assert expected.pixels.shape == (3, 128, 128)
    for form in forms:
        thumbnail = await make_thumbnail(form)
        assert thumbnail is not None, form
        assert np.abs(thumbnail.pixels.astype(int) - expected.pixels).max() <= 5, form


@pytest.mark.parametrize("mode", ["1", "L", "P", "LA", "RGBA", "CMYK", "YCbCr"])
async def test_every_8_bit_mode_has_a_thumbnail(mode: str) -> None:
    assert await make_thumbnail(IMAGE.convert(mode)) is not None


async def test_unsupported_input_has_no_thumbnail(tmp_path: Path) -> None:
    for image in (
        np.zeros((4, 4), np.uint16), np.zeros((4, 4, 3), np.float32), np.zeros((3, 400, 400), np.uint8),
        np.zeros((0, 4, 3), np.uint8), np.zeros(4, np.uint8), IMAGE.convert("I"), IMAGE.convert("F"),
        b"", b"not an image", tmp_path / "missing.jpg", "\0", 7, None,
    ):  # fmt: skip
        assert await make_thumbnail(image) is None, image


async def test_smallest_image_has_a_thumbnail() -> None:
    thumbnail = await make_thumbnail(np.full((1, 1, 3), 255, np.uint8))
    assert thumbnail is not None
    assert thumbnail.pixels.min() == 255


@pytest.mark.parametrize("width", [127, 129, 300])
async def test_every_column_counts(width: int) -> None:
    for line in 255 * np.eye(width, dtype=np.uint8):
        thumbnail = await make_thumbnail(line[None])
        assert thumbnail is not None
        assert thumbnail.pixels.any()


async def test_large_cells_do_not_overflow() -> None:
    thumbnail = await make_thumbnail(np.full((40_000, 2), 255, np.uint8))
    assert thumbnail is not None
    assert thumbnail.pixels.min() == 255
