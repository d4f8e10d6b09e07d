"""Tests for image decoding and its errors."""

from __future__ import annotations

import io
import struct
import zlib
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
from edgecache.encoder.images.decoding import PIXELS_MAX, decode_image
from edgecache.protocol.errors import ImageTooLarge, UndecodableImage, UnsupportedImage
from PIL import Image, ImageOps, PngImagePlugin

from ..conftest import PHOTOS
from .helpers import noise, pixels_of, saved

RED, BLUE, WHITE = (255, 0, 0), (0, 0, 255), (255, 255, 255)


def png_with_declared_size(width: int, height: int) -> bytes:
    """Return a PNG whose header declares the given size but that contains almost no data."""

    def chunk(kind: bytes, body: bytes) -> bytes:
        return struct.pack(">I", len(body)) + kind + body + struct.pack(">I", zlib.crc32(kind + body))

    header = struct.pack(">IIBBBBB", width, height, 8, 2, 0, 0, 0)
    return b"\x89PNG\r\n\x1a\n" + chunk(b"IHDR", header) + chunk(b"IDAT", zlib.compress(b"\0")) + chunk(b"IEND", b"")


@pytest.mark.parametrize("format", ["PNG", "BMP", "WEBP"])
def test_lossless_formats_keep_every_pixel(format: str) -> None:
    original = noise(6, 9)
    assert np.array_equal(pixels_of(saved(Image.fromarray(original), format, lossless=True)), original)


def test_jpeg_decodes_with_small_error() -> None:
    smooth = Image.fromarray(noise(4, 4)).resize((64, 64), Image.Resampling.BICUBIC)
    error = np.asarray(smooth).astype(int) - pixels_of(saved(smooth, "JPEG", quality=95))
    assert abs(error).mean() < 4


def test_single_pixel_image_decodes() -> None:
    assert pixels_of(saved(Image.new("RGB", (1, 1), RED))).tolist() == [[list(RED)]]


@pytest.mark.parametrize("orientation", range(1, 9))
def test_every_exif_orientation_is_applied(orientation: int) -> None:
    upright = noise(4, 6)
    stored = {
        1: upright,
        2: upright[:, ::-1],
        3: upright[::-1, ::-1],
        4: upright[::-1],
        5: upright.transpose(1, 0, 2),
        6: np.rot90(upright, 1),
        7: upright[::-1, ::-1].transpose(1, 0, 2),
        8: np.rot90(upright, -1),
    }[orientation]
    exif = Image.Exif()
    exif[0x0112] = orientation
    assert np.array_equal(pixels_of(saved(Image.fromarray(np.ascontiguousarray(stored)), exif=exif)), upright)


@pytest.mark.filterwarnings("ignore:Corrupt EXIF data")
def test_invalid_exif_orientation_is_ignored() -> None:
    exif = Image.Exif()
    exif[0x0112] = 77
    original = noise(4, 6)
    assert np.array_equal(pixels_of(saved(Image.fromarray(original), exif=exif)), original)
    assert np.array_equal(pixels_of(saved(Image.fromarray(original), exif=b"Exif\0\0MM\0*garbage")), original)


def test_grayscale_becomes_three_equal_channels() -> None:
    gray = noise(3, 5, 1)[:, :, 0]
    assert np.array_equal(pixels_of(saved(Image.fromarray(gray))), np.stack([gray] * 3, axis=2))


def test_black_and_white_becomes_0_and_255() -> None:
    assert pixels_of(saved(Image.new("1", (2, 1), 1))).tolist() == [[[255] * 3] * 2]


def test_16_bit_grayscale_is_scaled_without_clipping() -> None:
    ramp = np.array([[0, 257, 128 * 257, 0xFFFF]], dtype=np.uint16)
    assert pixels_of(saved(Image.fromarray(ramp)))[0, :, 0].tolist() == [0, 1, 128, 255]


def test_palette_is_converted_to_rgb() -> None:
    image = Image.new("P", (2, 1))
    image.putpalette([*RED, *BLUE])
    image.putpixel((1, 0), 1)
    assert pixels_of(saved(image)).tolist() == [[list(RED), list(BLUE)]]


def test_cmyk_is_converted_to_rgb() -> None:
    red = pixels_of(saved(Image.new("CMYK", (16, 16), (0, 255, 255, 0)), "JPEG", quality=100))[8, 8]
    assert red[0] > 240
    assert red[1] < 15
    assert red[2] < 15


@pytest.mark.parametrize("format", ["PNG", "WEBP"])
def test_transparent_pixels_become_white(format: str) -> None:
    alpha = Image.new("RGBA", (3, 1))
    for column, opacity in enumerate((0, 128, 255)):
        alpha.putpixel((column, 0), (*RED, opacity))
    clear, half, solid = pixels_of(saved(alpha, format, lossless=True, exact=True))[0].tolist()
    assert (clear, solid) == (list(WHITE), list(RED))
    assert half == [255, 127, 127]


def test_transparent_grayscale_and_palette_become_white() -> None:
    grey_with_alpha = Image.new("LA", (1, 1), (0, 0))
    assert pixels_of(saved(grey_with_alpha)).tolist() == [[list(WHITE)]]
    palette = Image.new("P", (1, 1))
    palette.putpalette(RED)
    assert pixels_of(saved(palette, transparency=0)).tolist() == [[list(WHITE)]]


@pytest.mark.parametrize("format", ["PNG", "WEBP", "GIF", "TIFF"])
def test_first_frame_is_decoded(format: str) -> None:
    frames = [Image.new("RGB", (4, 4), color) for color in (RED, BLUE)]
    animation = saved(frames[0], format, save_all=True, append_images=frames[1:], lossless=True)
    assert (pixels_of(animation) == RED).all()


@pytest.mark.parametrize("format", ["JPEG2000", "ICO", "SGI", "DDS", "EPS"])
def test_other_formats_are_refused_by_name(format: str) -> None:
    with pytest.raises(UnsupportedImage, match=r"looks like .*expected JPEG, PNG, WEBP, BMP"):
        decode_image(saved(Image.new("RGB", (16, 16)), format))


@pytest.mark.parametrize(
    "garbage", [b"", b"\0", b"junk", b"\x89PNG\r\n\x1a\n", b"\xff\xd8\xff", b"BM", b"RIFF\0\0\0\0WEBP"]
)
def test_garbage_is_undecodable(garbage: bytes) -> None:
    with pytest.raises(UndecodableImage, match=f"image of {len(garbage)} bytes"):
        decode_image(garbage)


FORMATS = ["PNG", "JPEG", "WEBP", "BMP", "GIF", "TIFF", "AVIF", "PPM"]


@pytest.mark.filterwarnings("ignore::UserWarning")  # Pillow warns about malformed tags.
@pytest.mark.parametrize("format", FORMATS)
def test_a_truncated_image_is_undecodable_wherever_it_ends(format: str) -> None:
    original = saved(Image.fromarray(noise(24, 24)), format)
    for end in range(0, len(original) * 3 // 4, 7):
        with pytest.raises(UndecodableImage):
            decode_image(original[:end])


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("format", FORMATS)
def test_corrupt_image_raises_only_image_errors(format: str) -> None:
    rng = np.random.default_rng(2)
    original = np.frombuffer(saved(Image.fromarray(noise(24, 24)), format), np.uint8)
    for _ in range(200):
        damaged = original.copy()
        damaged[rng.integers(0, len(original), 3)] = rng.integers(0, 256, 3)
        with suppress(UndecodableImage, UnsupportedImage, ImageTooLarge):
            decode_image(damaged.tobytes())


@pytest.mark.parametrize(("width", "height"), [(50_000, 50_000), (PIXELS_MAX + 1, 1), (2**31 - 1, 2**31 - 1)])
def test_decompression_bomb_is_rejected_from_header(width: int, height: int) -> None:
    with pytest.raises(ImageTooLarge, match=f"{width * height} pixels, at most {PIXELS_MAX}"):
        decode_image(png_with_declared_size(width, height))


@pytest.mark.slow
@pytest.mark.parametrize("chunks", [1, 80])
def test_text_chunk_bomb_is_rejected(chunks: int) -> None:
    text = PngImagePlugin.PngInfo()
    for chunk in range(chunks):
        text.add_text(f"piece {chunk}", "y" * (5_000_000 if chunks == 1 else 1_000_000), zip=True)
    with pytest.raises(
        ImageTooLarge, match="its text metadata decompresses to more than 1048576 bytes per chunk or 67108864 in total"
    ):
        decode_image(saved(Image.new("RGB", (8, 8)), pnginfo=text))


@pytest.mark.parametrize(
    ("size", "side_min", "expected"),
    [
        ((1024, 768), None, (1024, 768)),
        ((1024, 768), 32, (128, 96)),
        ((1024, 768), 33, (256, 192)),
        ((1024, 768), 300, (1024, 768)),
        ((1020, 768), 32, (255, 192)),  # 1020 is not divisible by 8.
        ((1023, 767), 32, (1023, 767)),
    ],
)
def test_jpeg_reduction_respects_margin(size: tuple[int, int], side_min: int | None, expected: tuple[int, int]) -> None:
    assert decode_image(saved(Image.new("RGB", size, RED), "JPEG"), side_min).size == expected


@pytest.mark.slow
@pytest.mark.parametrize("photo", sorted(PHOTOS.glob("*.[jp][pn]g")), ids=lambda photo: photo.name)
def test_decoding_stays_compatible_with_cached_features(photo: Path) -> None:
    """Cached features are served indefinitely, so any change in decoding must increment DECODING_REVISION."""
    original = Image.open(photo).convert("RGB").crop((0, 0, 400, 296))  # Both sides are divisible by 8.
    exif = Image.Exif()
    exif[0x0112] = 8
    for format, options in (("JPEG", {"exif": exif}), ("PNG", {}), ("WEBP", {}), ("BMP", {})):
        file = saved(original, format, **options)
        expected = Image.open(io.BytesIO(file))
        expected.draft(None, (50, 37))  # Reduces a JPEG to one eighth, and has no effect on other formats.
        assert decode_image(file, 12).tobytes() == ImageOps.exif_transpose(expected).convert("RGB").tobytes()


def test_reduced_jpeg_approximates_full_decode() -> None:
    smooth = Image.fromarray(noise(6, 8)).resize((1600, 1200), Image.Resampling.BICUBIC)
    file = saved(smooth, "JPEG", quality=95)
    full, small = (np.asarray(decode_image(file, side).resize((40, 30))).astype(int) for side in (None, 32))
    assert abs(full - small).max() <= 3
