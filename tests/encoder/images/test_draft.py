"""Tests for size limits and reduced JPEG decoding, using lowered limits."""

from __future__ import annotations

from functools import partial

import numpy as np
import pytest
from edgecache.encoder.images import draft
from edgecache.encoder.images.decoding import decode_as_stored, decode_image
from edgecache.encoder.images.preprocessing import Preprocessing, count_needed_rows, preprocess_image
from edgecache.protocol.errors import ImageTooLarge, UndecodableImage
from PIL import Image

from .helpers import noise, saved

SMOOTH = Image.fromarray(noise(6, 8)).resize((1607, 1207), Image.Resampling.BICUBIC)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(draft, "PIXELS_MAX", 1_000_000)
    monkeypatch.setattr(draft, "JPEG_PIXELS_MAX", 3_000_000)
    monkeypatch.setattr(draft, "COEFFICIENTS_BYTES_MAX", 10_000_000)


@pytest.mark.parametrize("size", [(1600, 1200), (1601, 1200), (1600, 1207), (1607, 1207)])
@pytest.mark.parametrize("orientation", [1, 6])
def test_reduced_jpeg_is_not_cropped(size: tuple[int, int], orientation: int) -> None:
    exif = Image.Exif()
    exif[0x0112] = orientation
    file = saved(SMOOTH.crop((0, 0, *size)), "JPEG", quality=95, exif=exif)
    small = decode_image(file, 32)
    assert max(small.size) == 200
    assert (small.width > small.height) == (orientation == 1)
    full = SMOOTH.crop((0, 0, *size)).rotate(-90 if orientation == 6 else 0, expand=True)
    a, b = (np.asarray(image.resize((40, 40), Image.Resampling.BICUBIC)).astype(int) for image in (small, full))
    assert abs(a - b).max() <= 3


def test_oversized_jpeg_is_reduced_below_side_min() -> None:
    file = saved(SMOOTH, "JPEG")
    assert decode_image(file).size == decode_image(file, 1000).size == (803, 603)


def test_jpeg_has_higher_pixel_limit() -> None:
    with pytest.raises(ImageTooLarge, match="image of 1607 × 1207 = 1939649 pixels, at most 1000000"):
        decode_image(saved(SMOOTH))
    with pytest.raises(ImageTooLarge, match="image of 2000 × 1501 = 3002000 pixels, at most 3000000"):
        decode_image(saved(Image.new("L", (2000, 1501)), "JPEG"))


def test_progressive_jpeg_memory_is_limited() -> None:
    assert decode_image(saved(SMOOTH, "JPEG", progressive=True), 32).size == (200, 150)  # Chroma subsampled: 5.8 MB.
    assert decode_image(saved(SMOOTH, "JPEG", subsampling=0), 32).size == (200, 150)
    with pytest.raises(ImageTooLarge, match=r"it takes 11637894 bytes to decode, at most 10000000; jpegtran -copy all"):
        decode_image(saved(SMOOTH, "JPEG", progressive=True, subsampling=0), 32)


def test_multiscan_jpeg_memory_is_limited() -> None:
    frame = b"\xff\xc0\0\x11\x08" + bytes([0, 100, 0, 200]) + b"\x03\x01\x22\0\x02\x11\0\x03\x11\0"
    interleaved, separate = b"\xff\xda\0\x0c\x03", b"\xff\xda\0\x08\x01"
    assert draft._estimate_coefficient_bytes(b"\xff\xd8" + frame + interleaved + bytes(9)) == 0
    assert draft._estimate_coefficient_bytes(b"\xff\xd8" + frame + separate + bytes(9)) == 2 * 200 * 100 * 3 // 2


def crop_of(resample: int = 3) -> Preprocessing:
    return Preprocessing(height=16, width=16, shorter_side=24, resample=resample, mean=(0, 0, 0), std=(1, 1, 1))


def decode_needed_rows(file: bytes, preprocessing: Preprocessing):
    return decode_as_stored(file, preprocessing.side_min, count_rows=partial(count_needed_rows, preprocessing))


def check_same_input(file: bytes, preprocessing: Preprocessing) -> Image.Image:
    """Check that skipping rows leaves the model's input as it is, and return the decoded image."""
    image, transpose = decode_needed_rows(file, preprocessing)
    expected = preprocess_image(decode_image(file, preprocessing.side_min), preprocessing)
    assert np.array_equal(preprocess_image(image, preprocessing, transpose), expected)
    return image


def has_last_row(image: Image.Image) -> bool:
    return bool(np.asarray(image)[-1].any())


@pytest.mark.parametrize("size", [(131, 203), (304, 400), (160, 400)])
@pytest.mark.parametrize("options", [{"subsampling": 0}, {"subsampling": 2}, {"restart_marker_blocks": 3}])
def test_rows_below_the_crop_are_skipped_without_changing_the_input(size, options) -> None:
    source = Image.fromarray(noise(size[1], size[0]))
    for orientation in range(1, 9):
        exif = Image.Exif()
        exif[0x0112] = orientation
        file = saved(source, "JPEG", exif=exif, **options)
        assert not has_last_row(check_same_input(file, crop_of(Image.Resampling.BILINEAR)))
        check_same_input(file, crop_of(Image.Resampling.BICUBIC))
        check_same_input(file, crop_of(Image.Resampling.LANCZOS))


TALL = Image.fromarray(noise(400, 64))


def test_progressive_jpeg_is_decoded_in_full() -> None:
    assert has_last_row(check_same_input(saved(TALL, "JPEG", progressive=True), crop_of()))


@pytest.mark.parametrize("is_progressive", [False, True])
def test_jpeg_that_lacks_only_its_end_marker_is_decoded_in_full(is_progressive) -> None:
    assert has_last_row(check_same_input(saved(TALL, "JPEG", progressive=is_progressive)[:-2], crop_of()))


@pytest.mark.parametrize("is_progressive", [False, True])
@pytest.mark.parametrize("kept", [0.3, 0.95])
def test_truncated_jpeg_is_refused_even_if_it_has_the_needed_rows(is_progressive, kept) -> None:
    file = saved(TALL, "JPEG", progressive=is_progressive, comment=b"\xff\xd9")  # As in a thumbnail.
    with pytest.raises(UndecodableImage):
        decode_needed_rows(file[: int(kept * len(file))], crop_of())


def test_jpeg_with_a_fatal_marker_is_refused() -> None:
    file = saved(TALL, "JPEG")
    with pytest.raises(UndecodableImage):
        decode_needed_rows(file[:-900] + b"\xff\xc0\0\2" + file[-900:], crop_of())
