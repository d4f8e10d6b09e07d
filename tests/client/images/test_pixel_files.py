"""Tests that the BMP, TIFF and npy writers are lossless and deterministic."""

from __future__ import annotations

import io
from hashlib import sha256
from typing import Any

import numpy as np
import pytest
from edgecache.client.images import pixel_files
from edgecache.client.images.pixel_files import TIFF_FORMATS, TiffFormat, encode_bmp, iter_npy_chunks, iter_tiff_chunks
from edgecache.protocol.errors import InvalidValue
from numpy.typing import NDArray

from tests.tables import for_each

SIZES = [(1, 1), (2, 3), (5, 4), (7, 2), (33, 17)]


def random_pixels(height: int, width: int, pixel_bytes: int = 3) -> NDArray[np.uint8]:
    return np.random.default_rng(height * width).integers(0, 256, (height, width, pixel_bytes), np.uint8)


def open_image(data: bytes) -> Any:
    pillow = pytest.importorskip("PIL.Image", reason="Pillow is not installed")
    image = pillow.open(io.BytesIO(data))
    image.load()
    return image


@pytest.mark.parametrize(("height", "width"), SIZES)
def test_bmp_round_trip(height: int, width: int) -> None:
    array = random_pixels(height, width)
    assert np.array_equal(np.asarray(open_image(encode_bmp(array))), array)


def test_pixel_digest_is_stable() -> None:
    array = np.arange(2 * 3 * 3, dtype=np.uint8).reshape(2, 3, 3)
    expected = "f0bd6fa7081ae0c64f15f8c02eb31a24733a5a5b6cd93d3c2ca0b5f96e485cce"
    assert sha256(encode_bmp(array)).hexdigest() == expected
    assert encode_bmp(np.asfortranarray(array)) == encode_bmp(array[::-1][::-1]) == encode_bmp(array)


def tiff(data: NDArray[np.uint8], tiff_format: TiffFormat, **description: Any) -> bytes:
    """Return a TIFF file for `data`, which has shape (height, bytes per row)."""
    width = data.shape[1] * 8 // sum(tiff_format.bits)
    return b"".join(
        iter_tiff_chunks(width, len(data), tiff_format, lambda start, end: data[start:end].tobytes(), **description)
    )


def test_tiff_bytes_are_stable() -> None:
    data = np.arange(6, dtype=np.uint8).reshape(2, 3)
    expected = "a55200f4369fbf9caf898589aa0a977bc8f0ee606c3fe34641e240ed1db68060"
    assert sha256(tiff(data, TIFF_FORMATS["L"])).hexdigest() == expected


@for_each("mode", TIFF_FORMATS)
@for_each(("height", "width"), SIZES)
def test_tiff_round_trip_in_every_mode(mode: str, height: int, width: int) -> None:
    tiff_format = TIFF_FORMATS[mode]
    data = random_pixels(height, -(-width * sum(tiff_format.bits) // 8), 1)[:, :, 0]
    if mode == "F":
        data = np.linspace(-9, 9, height * width, dtype="<f4").reshape(height, width).view(np.uint8)
    if mode == "1":
        width = 8 * data.shape[1]
    colors = bytes(range(255, -1, -1)) * 3
    image = open_image(tiff(data, tiff_format, palette=colors))
    assert (image.mode, image.size) == (mode, (width, height))
    assert image.tobytes() == data.tobytes()
    if mode == "P":
        assert bytes(image.getpalette()) == colors


def test_tiff_records_orientation() -> None:
    data = random_pixels(2, 3)
    image = open_image(tiff(data.reshape(2, 9), TIFF_FORMATS["RGB"], orientation=6))
    assert np.array_equal(np.asarray(image), np.rot90(data, -1))


def test_tiff_records_extra_properties_in_its_description() -> None:
    data, tiff_format = random_pixels(2, 3, 1)[:, :, 0], TIFF_FORMATS["L"]
    plain, described, another = (
        tiff(data, tiff_format, description=description) for description in ("", "transparency 7", "transparency 77")
    )
    assert len({plain, described, another}) == 3
    assert open_image(described).tobytes() == open_image(plain).tobytes()


@for_each("shape", [(5,), (2, 3), (480, 640), (3, 4, 5, 3), (1, 2, 3, 4, 5, 6, 7), (1,) * 12])
@for_each("kind", ["?", "u1", "<f2", ">f4", ">u2", "<i8", ">c16"])
def test_npy_matches_numpy_save(kind: str, shape: tuple[int, ...]) -> None:
    array = (np.arange(np.prod(shape)) % 251).reshape(shape).astype(kind)
    file = io.BytesIO()
    np.save(file, array.astype(array.dtype.newbyteorder("<")))
    assert b"".join(iter_npy_chunks(array)) == file.getvalue()
    assert b"".join(iter_npy_chunks(np.asfortranarray(array))) == file.getvalue()


def test_chunk_size_does_not_affect_the_file(monkeypatch: pytest.MonkeyPatch) -> None:
    array = random_pixels(33, 17)

    def files() -> list[bytes]:
        return [encode_bmp(array), tiff(array[:, :, 0], TIFF_FORMATS["L"]), b"".join(iter_npy_chunks(array))]

    expected = files()
    for chunk_bytes in (1, 100, 1000):
        monkeypatch.setattr(pixel_files, "CHUNK_BYTES", chunk_bytes)
        assert files() == expected


@pytest.mark.parametrize(("height", "width"), [(0, 2), (2, 0), (1, 70_000), (70_000, 1), (65_535, 65_535)])
def test_unsupported_pixels_are_rejected(height: int, width: int) -> None:
    with pytest.raises(InvalidValue, match=f"{width} × {height} pixels"):
        next(iter(iter_tiff_chunks(width, height, TIFF_FORMATS["RGB"], lambda start, end: b"")))


@pytest.mark.parametrize("width", [1, 2, 3, 4, 31, 32, 33, 223])
def test_contiguous_and_strided_pixels_give_the_same_bmp(width: int) -> None:
    strided = np.random.default_rng(width).integers(0, 256, (5, width, 4), np.uint8)[:, :, :3]
    assert encode_bmp(strided.copy()) == encode_bmp(strided)  # Only the former uses the C extension.
