"""Tests for converting high-bit-depth samples to grayscale."""

from __future__ import annotations

import io
import struct
import zlib
from typing import Any

import numpy as np
import pytest
from edgecache.protocol.errors import UnsupportedImage
from PIL import Image

from ..tiffs import DEFLATE, tiff
from .helpers import pixels_of, saved


def levels(file: bytes) -> list[int]:
    pixels = pixels_of(file)
    assert (pixels == pixels[:, :, :1]).all()
    return [int(level) for level in pixels[0, :, 0]]


@pytest.mark.parametrize(
    ("samples", "expected"),
    [
        (np.array([0, 257, 128 * 257, 65535], np.uint16), [0, 1, 128, 255]),
        (np.array([7300, 7750, 8200], np.uint16), [0, 128, 255]),  # a thermal camera's counts
        (np.array([33000, 33010, 33020], np.uint16), [0, 128, 255]),  # centikelvins
        (np.array([0, 1, 128, 255], np.int32), [0, 1, 128, 255]),
        (np.array([0, 257, 65535], np.int32), [0, 1, 255]),
        (np.array([-100, 0, 100], np.int32), [0, 128, 255]),
        (np.array([0, 0.5, 1], np.float32), [0, 128, 255]),
        (np.array([0, 1, 254.6], np.float32), [0, 1, 255]),
        (np.array([0.3, 4.65, 9], np.float32), [0, 128, 255]),  # metres
        (np.array([300, 4650, 9000], np.float32), [0, 128, 255]),  # millimetres
        (np.array([np.nan, 2, np.inf, 4], np.float32), [0, 0, 0, 255]),
        (np.array([-3.4e38, 0, 3.4e38], np.float32), [0, 128, 255]),
        (np.array([np.nan, np.nan], np.float32), [0, 0]),
        (np.array([7, 7], np.float32), [0, 0]),
    ],
)
def test_samples_use_conventional_range_or_min_max(samples: Any, expected: list[int]) -> None:
    assert levels(saved(Image.fromarray(samples[None]), "TIFF")) == expected


@pytest.mark.parametrize(
    ("samples", "no_data", "expected"),
    [
        (np.array([np.finfo("f").min, 300, 450, 600], np.float32), "-3.40282e+038", [0, 0, 128, 255]),
        (np.array([np.finfo("f").min, 300, 450, 600], np.float32), "-1.7976931348623157e+308", [0, 0, 128, 255]),
        (np.array([np.finfo("f").max, 300, 450, 600], np.float32), "3.4028234663852886e+38", [0, 0, 128, 255]),
        (np.array([-9999.9, 0.25, 0.5, 1], np.float32), "-9999.9", [0, 64, 128, 255]),
        (np.array([-32768, 300, 450, 600], np.int32), "-32768", [0, 0, 128, 255]),
        (np.array([0, 7300, 7750, 8200], np.uint16), "0", [0, 0, 128, 255]),
        (np.array([-9999, -9999], np.float32), "-9999", [0, 0]),
        (np.array([65535, 257, 514], np.uint16), "65535", [0, 0, 255]),
        (np.array([0, 32896, 65535], np.uint16), "9999", [0, 128, 255]),  # It has no such pixel.
        (np.array([0, 40000, 40010, 40020], np.uint16), "0", [0, 0, 128, 255]),
        (np.array([255, 0.25, 0.5, 1], np.float32), "255", [0, 64, 128, 255]),
        (np.array([-100, 0, 100], np.int32), "nan", [0, 128, 255]),
        (np.array([-100, 0, 100], np.int32), "none", [0, 128, 255]),
    ],
)
def test_no_data_value_does_not_set_the_stretch(samples, no_data, expected):
    assert levels(saved(Image.fromarray(samples[None]), "TIFF", tiffinfo={42113: no_data})) == expected


def png_of_16_bits(row: list[list[int]]) -> bytes:
    """Return a PNG with one row of pixels of one to four channels. Pillow writes only grayscale at this depth."""
    header = struct.pack(">IIBB3x", len(row), 1, 16, (0, 4, 2, 6)[len(row[0]) - 1])
    chunks = b"IHDR" + header, b"IDAT" + zlib.compress(b"\0" + np.array(row, ">u2").tobytes()), b"IEND"
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        (len(c) - 4).to_bytes(4, "big") + c + zlib.crc32(c).to_bytes(4, "big") for c in chunks
    )


@pytest.mark.parametrize(("colors", "alpha"), [(1, []), (1, [65535]), (3, []), (3, [65535])])
@pytest.mark.parametrize(
    ("samples", "expected"),
    [
        ([7300, 7310, 7320], [0, 128, 255]),
        ([40000, 40010, 40020], [0, 128, 255]),
        ([0, 16383], [0, 255]),
        ([0, 16384], [0, 64]),
        ([257, 20 * 257], [1, 20]),  # A dark 8-bit image saved as 16 bits.
        ([7200, 7200], [28, 28]),
    ],
)
def test_16_bit_png_is_stretched_if_narrow(
    colors: int, alpha: list[int], samples: list[int], expected: list[int]
) -> None:
    assert levels(png_of_16_bits([[sample] * colors + alpha for sample in samples])) == expected


def test_stretching_preserves_hue_and_alpha() -> None:
    file = png_of_16_bits([[1000, 1100, 1255, 65535], [1000, 1000, 1000, 0]])
    assert pixels_of(file).tolist() == [[[0, 100, 255], [255, 255, 255]]]


def test_full_range_png_rounds_to_the_nearest_level() -> None:
    samples = np.arange(1 << 16)
    assert levels(saved(Image.fromarray(samples.astype(np.uint16)[None]))) == ((samples + 128) // 257).tolist()


def test_dark_10_bit_heic_stays_dark() -> None:
    dark = np.tile(np.arange(64, dtype="<u2"), (64, 1))
    file = io.BytesIO()
    pytest.importorskip("pillow_heif").from_bytes("I;16", (64, 64), (dark * 257).tobytes()).save(file, quality=-1)
    assert levels(file.getvalue()) == dark[0].tolist()


def test_strips_share_one_range(monkeypatch: pytest.MonkeyPatch) -> None:
    samples = np.random.default_rng(0).normal(size=(37, 50)).astype(np.float32)
    file = saved(Image.fromarray(samples), "TIFF")
    expected = pixels_of(file)
    monkeypatch.setattr("edgecache.encoder.images.levels._STRIP_PIXELS", 200)
    assert np.array_equal(pixels_of(file), expected)
    assert (expected.min(), expected.max()) == (0, 255)


def test_a_12_bit_tiff_is_read_in_the_range_of_12_bits() -> None:
    packed = (0x000 << 12 | 0x800).to_bytes(3, "big") + (0xFFF << 12 | 0x010).to_bytes(3, "big")
    assert levels(tiff((4, 1), packed, 12)) == [0, 128, 255, 1]


@pytest.mark.parametrize("compression", [1, DEFLATE])
@pytest.mark.parametrize("order", ["<", ">"])
@pytest.mark.parametrize(
    ("kind", "bits", "sample_format"), [("f4", 32, 3), ("i4", 32, 2), ("i2", 16, 2), ("u2", 16, 1)]
)
def test_both_byte_orders_are_read(compression: int, order: str, kind: str, bits: int, sample_format: int) -> None:
    samples = np.array([1, 2, 3, 5], np.dtype(order + kind)).tobytes()
    file = tiff((4, 1), samples, bits, order=order, compression=compression, t339=sample_format)
    assert levels(file) == [0, 64, 128, 255]


def test_white_is_zero_is_inverted() -> None:
    assert levels(tiff((2, 1), np.array([0, 65535], np.uint16).tobytes(), 16, photometric=0)) == [255, 0]
    assert levels(tiff((2, 1), np.array([0, 1], np.float32).tobytes(), 32, photometric=0, t339=3)) == [255, 0]


def test_unsigned_32_bit_numbers_stay_unsigned() -> None:
    assert levels(tiff((3, 1), np.array([0, 1 << 31, (1 << 32) - 1], np.uint32).tobytes(), 32)) == [0, 128, 255]


@pytest.mark.parametrize(
    ("file", "reason"),
    [
        (tiff((1, 1), bytes(8), 64, t339=3), r"1 channels of 64 bits \(float\)"),
        (tiff((1, 1), bytes(12), (32, 32, 32), photometric=2, t339=3), r"3 channels of 32 bits \(float\)"),
        (tiff((1, 1), bytes(10), (16,) * 5), r"5 channels of 16 bits \(integer\)"),
    ],
)
def test_a_tiff_that_pillow_cannot_read_is_refused_with_advice(file: bytes, reason: str) -> None:
    with pytest.raises(
        UnsupportedImage, match=reason + ".* is not supported: save it as RGB or grayscale with 8 or 16 bits"
    ):
        pixels_of(file)
