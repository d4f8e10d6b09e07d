"""Tests for image decoding and its errors."""

from __future__ import annotations

import io
import struct
import zlib
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
from edgecache.common.jpeg import hide_jpeg_resolution
from edgecache.encoder.images.decoding import PIXELS_MAX, decode_image
from edgecache.protocol.errors import ImageTooLarge, UndecodableImage, UnsupportedImage
from numpy.typing import NDArray
from PIL import Image, ImageOps, PngImagePlugin

from ..conftest import PHOTOS
from .helpers import noise, pixels_of, saved

UPRIGHT = noise(8, 16)
ROTATED = Image.fromarray(np.ascontiguousarray(np.rot90(UPRIGHT, 1)))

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


@pytest.mark.parametrize("size", [(1_000_001, 1), (2, 32_000_000)])
def test_long_strip_is_rejected_from_header(size: tuple[int, int]) -> None:
    with pytest.raises(ImageTooLarge, match="at most 1000000 allowed on a side"):
        decode_image(png_with_declared_size(*size))


def test_strip_of_the_longest_side_is_decoded() -> None:
    assert decode_image(saved(Image.new("1", (1_000_000, 1)))).size == (1_000_000, 1)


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


# Tests for decoding images with malformed metadata.
@pytest.fixture
def exif() -> Image.Exif:
    """The orientation is the third tag, after a text and a fraction whose values are stored elsewhere."""
    tags = Image.Exif()
    tags[0x010F], tags[0x0110], tags[0x0112], tags[0x011A] = "a maker of cameras", "model 5", 6, 72.0
    return tags


@pytest.mark.filterwarnings("ignore::UserWarning")  # Pillow warns about each malformed tag.
@pytest.mark.parametrize("format", ["PNG", "WEBP", "JPEG"])
def test_orientation_survives_corruption_of_other_exif_bytes(format: str, exif: Image.Exif) -> None:
    options = {"quality": 100} if format == "JPEG" else {"lossless": True}
    file = saved(ROTATED, format, exif=exif, **options)
    expected = pixels_of(file)
    assert expected.shape == UPRIGHT.shape
    start = file.index(b"MM\0*")
    entries = start + 10
    for offset in [*range(entries, entries + 24), *range(entries + 36, start + len(exif.tobytes()) - 6)]:
        for value in (0, 1, 127, 255):
            assert np.array_equal(pixels_of(file[:offset] + bytes([value]) + file[offset + 1 :]), expected), offset


def test_a_png_with_a_broken_metadata_chunk_is_read() -> None:
    file = saved(Image.fromarray(UPRIGHT), dpi=(72, 72))
    at = file.index(b"pHYs") + 5
    assert np.array_equal(pixels_of(file[:at] + b"\xff" + file[at + 1 :]), UPRIGHT)


def test_hiding_the_resolution_of_a_jpeg_keeps_its_other_tags_and_its_pixels(exif: Image.Exif) -> None:
    file = saved(ROTATED, "JPEG", exif=exif)
    hidden = hide_jpeg_resolution(file)
    assert set(Image.open(io.BytesIO(hidden)).getexif()) == set(exif) - {0x011A} | {0xFFFF}
    assert np.array_equal(pixels_of(hidden), pixels_of(file))
    for other in hidden, file[:40], saved(ROTATED, "JPEG"), saved(ROTATED, "PNG", exif=exif):
        assert hide_jpeg_resolution(other) is None


# PPM and PGM files, binary and plain, with any white level.
def write(kind, samples, white):
    header = f"P{kind}\n# a comment\n{samples.shape[1]} {samples.shape[0]}\n{white}\n".encode()
    if kind < 5:
        return header + " ".join(map(str, samples.flat)).encode()
    return header + samples.astype(">u2" if white > 255 else "u1").tobytes()


@pytest.mark.parametrize("white", [15, 255, 1023, 65_535])
@pytest.mark.parametrize(("kind", "bands"), [(2, 1), (3, 3), (5, 1), (6, 3)])
def test_samples_are_relative_to_the_white_level(kind, bands, white):
    samples = np.linspace(0, 0.4 * white, 6 * bands).astype(int).reshape(2, 3, bands)
    image = decode_image(write(kind, samples, white))
    assert image.mode == "RGB"
    assert np.abs(np.asarray(image) - samples * 255 / white).max() < 0.51


@pytest.mark.parametrize(("kind", "bands"), [(2, 1), (5, 1), (6, 3)])
def test_narrow_range_is_stretched(kind, bands):
    samples = np.repeat([[[29_000], [29_400], [31_000]]], bands, axis=2)
    assert np.asarray(decode_image(write(kind, samples, 65_535)))[0, :, 0].tolist() == [0, 51, 255]


@pytest.mark.parametrize(
    ("file", "error"),
    [
        (b"P6 2 2 1023 short", UndecodableImage),
        (b"P5 1 1 0 x", UndecodableImage),
        (b"P2 2 2 255 1 2 3", UndecodableImage),
        (b"PyRGBA 1 1 255 abcd", UndecodableImage),
        (b"P6 50000 50000 1023 ", ImageTooLarge),
        (b"P4 8 1 x", UnsupportedImage),
    ],
)
def test_bad_files_are_rejected(file, error):
    with pytest.raises(error):
        decode_image(file)


# Tests for alpha compositing.
def bmp(rgba: NDArray[np.uint8]) -> bytes:
    """Return a BMP with an alpha mask. Some writers declare one but fill only three of the four bytes."""
    height, width, _ = rgba.shape
    pixels = rgba[::-1, :, [2, 1, 0, 3]].tobytes()
    masks = struct.pack("<4I", 0xFF0000, 0xFF00, 0xFF, 0xFF000000)
    header = struct.pack("<IiiHHIIiiII", 108, width, height, 1, 32, 3, len(pixels), 0, 0, 0, 0) + masks + bytes(52)
    return struct.pack("<2sIHHI", b"BM", 14 + len(header) + len(pixels), 0, 0, 14 + len(header)) + header + pixels


def with_alpha(colors: NDArray[np.uint8], alpha: int) -> NDArray[np.uint8]:
    return np.dstack([colors, np.full(colors.shape[:2], alpha, np.uint8)])


def test_bmp_with_zero_alpha_is_opaque() -> None:
    colors = noise(6, 5)
    assert np.array_equal(pixels_of(bmp(with_alpha(colors, 0))), colors)
    assert (pixels_of(bmp(np.zeros((6, 5, 4), np.uint8))) == 0).all()  # An all-black image stays black.
    half = with_alpha(colors, 0)
    half[0, 0] = 255
    assert (pixels_of(bmp(half)) == 255).all()


@pytest.mark.parametrize("format", ["PNG", "TIFF", "WEBP"])
def test_zero_alpha_is_ignored_if_colors_are_set(format: str) -> None:
    colors = noise(6, 5)
    hidden = Image.fromarray(with_alpha(colors, 0))
    assert np.array_equal(pixels_of(saved(hidden, format, lossless=True, exact=True)), colors)


@pytest.mark.parametrize("format", ["PNG", "TIFF", "WEBP"])
def test_blank_transparent_image_becomes_white(format: str) -> None:
    assert (pixels_of(saved(Image.new("RGBA", (6, 5)), format, lossless=True, exact=True)) == 255).all()


def test_premultiplied_alpha_is_applied_once() -> None:
    red = Image.new("RGBA", (1, 1), (255, 0, 0, 128))
    multiplied = saved(red, "TIFF").replace(struct.pack("<HHIH", 338, 3, 1, 2), struct.pack("<HHIH", 338, 3, 1, 1))
    multiplied = multiplied.replace(b"\xff\0\0\x80", b"\x80\0\0\x80")
    assert pixels_of(multiplied).tolist() == [[[255, 127, 127]]]


def test_one_transparent_pixel_in_an_opaque_image_is_composited() -> None:
    colors = noise(6, 5)
    rgba = with_alpha(colors, 255)
    assert np.array_equal(pixels_of(saved(Image.fromarray(rgba), "PNG")), colors)
    rgba[-1, -1, 3], colors[-1, -1] = 0, 255
    assert np.array_equal(pixels_of(saved(Image.fromarray(rgba), "PNG")), colors)


@pytest.mark.parametrize("alpha", [255, 254, 127])
def test_one_translucent_pixel_is_composited_and_an_opaque_image_keeps_its_colors(alpha: int) -> None:
    pixels = np.full((40, 50, 4), (0, 100, 200, 255), np.uint8)
    pixels[-1, -1, 3] = alpha
    decoded = pixels_of(saved(Image.fromarray(pixels)))
    assert decoded.shape == (40, 50, 3)
    assert decoded[0, 0].tolist() == [0, 100, 200]
    assert decoded[-1, -1, 0] == 255 - alpha
