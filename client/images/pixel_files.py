"""Deterministic writers for uncompressed BMP, TIFF and npy files, whose hashes serve as the digests of raw pixels.

This module writes every byte itself, so equal pixels have the same digest on every machine and with every library
version, which no compressor guarantees. contributing/images.md explains how to reproduce the bytes.

Files are generated in chunks so that hashing needs no second copy of the image. Packing and hashing a 12-megapixel
array takes 38 ms this way, compared with 49 ms as a single 36 MB buffer.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from hashlib import sha256
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from ...protocol import native
from ...protocol.errors import InvalidValue

if TYPE_CHECKING:
    from numpy.typing import NDArray

CHUNK_BYTES = 256 * 1024  # A chunk fits in the CPU cache.

SIDE_MAX = 65_535
FILE_BYTES_MAX = 2**32 - 1  # BMP and TIFF both use 32-bit sizes.

RowReader: TypeAlias = Callable[[int, int], bytes]
"""A function that returns the rows from `start` up to `end`, in the file's byte layout."""

_BMP_HEADER = struct.Struct("<2sIHHI IiiHHIIiiII")
_BMP_PIXELS_PER_METER = 2835  # 72 dpi. Decoders do not need it, but digests depend on it.

_ASCII, _SHORT, _LONG = 2, 3, 4
_STRUCT_CODES = {_ASCII: "B", _SHORT: "H", _LONG: "I"}
_PALETTE_SIZE = 256


@dataclass(frozen=True, slots=True)
class TiffFormat:
    """A pixel format in TIFF 6.0 terms: PhotometricInterpretation, BitsPerSample, SampleFormat and ExtraSamples."""

    photometric: int
    bits: tuple[int, ...]
    sample_format: int = 1
    """1 is unsigned integer, 2 is signed integer, and 3 is floating point."""
    extra: tuple[int, ...] = ()
    """The samples that follow the color channels, where 2 means alpha."""


# Keyed by Pillow mode. These are the modes that every Pillow version reads back unchanged.
TIFF_FORMATS = {
    "1": TiffFormat(1, (1,)),
    "L": TiffFormat(1, (8,)),
    "LA": TiffFormat(1, (8, 8), extra=(2,)),
    "P": TiffFormat(3, (8,)),
    "RGB": TiffFormat(2, (8, 8, 8)),
    "RGBA": TiffFormat(2, (8, 8, 8, 8), extra=(2,)),
    "CMYK": TiffFormat(5, (8, 8, 8, 8)),
    "LAB": TiffFormat(8, (8, 8, 8)),
    "I;16": TiffFormat(1, (16,)),
    "I": TiffFormat(1, (32,), sample_format=2),
    "F": TiffFormat(1, (32,), sample_format=3),
}


@dataclass(frozen=True, slots=True)
class PixelFile:
    """An image file that is generated in chunks each time it is used."""

    chunks: Callable[[], Iterable[bytes]]
    nbytes: int
    """The size of the pixel data."""

    def digest(self) -> bytes:
        """Return the SHA-256 of the file."""
        digest = sha256()
        for part in self.chunks():
            digest.update(part)
        return digest.digest()

    def to_bytes(self) -> bytes:
        """Return the complete file."""
        return b"".join(self.chunks())


def encode_bmp(pixels: NDArray[np.uint8]) -> bytes:
    """Return uint8 RGB `pixels` of shape (H, W, 3) as a 24-bit BMP file. Raises `InvalidValue` for other arrays."""
    if pixels.dtype != np.uint8 or pixels.ndim != 3 or pixels.shape[2] != 3:
        raise InvalidValue(f"pixels of {pixels.dtype} {pixels.shape}: expected uint8 (H, W, 3)")
    height, width, _ = pixels.shape
    return b"".join(iter_bmp_chunks(width, height, lambda start, end: pack_bmp_rows(pixels[start:end])))


def iter_bmp_chunks(width: int, height: int, rows: RowReader) -> Iterator[bytes]:
    """Yield a BMP file in chunks. `rows` must return BGR rows, bottom-up and padded to multiples of four bytes."""
    check_size(width, height, 24)
    row_bytes = bmp_row_bytes(width)
    nbytes = height * row_bytes
    yield _BMP_HEADER.pack(
        b"BM", _BMP_HEADER.size + nbytes, 0, 0, _BMP_HEADER.size,
        40, width, height, 1, 24, 0, nbytes, _BMP_PIXELS_PER_METER, _BMP_PIXELS_PER_METER, 0, 0,
    )  # fmt: skip
    rows_per_chunk = max(1, CHUNK_BYTES // row_bytes)
    for end in range(height, 0, -rows_per_chunk):
        yield rows(max(0, end - rows_per_chunk), end)


def bmp_row_bytes(width: int) -> int:
    """Return the size of one 24-bit BMP row, including its padding."""
    return -(-3 * width // 4) * 4


def pack_bmp_rows(pixels: NDArray[np.uint8]) -> bytes:
    """Pack uint8 RGB `pixels` of shape (H, W, 3) as padded, bottom-up BGR rows."""
    height, width, _ = pixels.shape
    if native.is_built and pixels.flags.c_contiguous:
        return native.pack_bmp(pixels, height, width)
    rows = np.zeros((height, bmp_row_bytes(width)), np.uint8)
    bgr = rows[:, : 3 * width].reshape(height, width, 3)
    for band in range(3):  # This takes a third of the time of reversing the channel axis in one step.
        bgr[:, :, band] = pixels[::-1, :, 2 - band]
    return rows.tobytes()


def iter_tiff_chunks(
    width: int,
    height: int,
    pixel_format: TiffFormat,
    rows: RowReader,
    *,
    orientation: int = 1,
    palette: bytes = b"",
    description: str = "",
) -> Iterator[bytes]:
    """Yield a little-endian, single-strip TIFF file in chunks, omitting redundant tags.

    `palette` holds RGB triples, and `orientation` is the EXIF orientation of `rows`. `description` records properties
    that TIFF has no tag for. Decoders ignore it, but it affects the digest.
    """
    check_size(width, height, sum(pixel_format.bits))
    row_bytes = -(-width * sum(pixel_format.bits) // 8)
    tags: dict[int, tuple[int, tuple[int, ...]]] = {
        256: (_LONG, (width,)),
        257: (_LONG, (height,)),
        258: (_SHORT, pixel_format.bits),
        259: (_SHORT, (1,)),  # No compression.
        262: (_SHORT, (pixel_format.photometric,)),
        273: (_LONG, (0,)),  # The strip offset is filled in when the header is packed.
        277: (_SHORT, (len(pixel_format.bits),)),
        278: (_LONG, (height,)),
        279: (_LONG, (height * row_bytes,)),
    }
    if description:
        tags[270] = _ASCII, (*description.encode("ascii", "backslashreplace"), 0)
    if orientation != 1:
        tags[274] = _SHORT, (orientation,)
    if pixel_format.photometric == 3:
        colors = np.zeros((_PALETTE_SIZE, 3), np.uint16)
        entries = np.frombuffer(palette, np.uint8).reshape(-1, 3)[:_PALETTE_SIZE]
        colors[: len(entries)] = entries
        tags[320] = _SHORT, tuple((257 * colors).T.ravel().tolist())  # 16 bits per value, with all reds first.
    if pixel_format.extra:
        tags[338] = _SHORT, pixel_format.extra
    if pixel_format.sample_format != 1:
        tags[339] = _SHORT, (pixel_format.sample_format,) * len(pixel_format.bits)
    yield _pack_tiff_header(tags)
    rows_per_chunk = max(1, CHUNK_BYTES // row_bytes)
    for start in range(0, height, rows_per_chunk):
        yield rows(start, min(start + rows_per_chunk, height))


def _pack_tiff_header(tags: dict[int, tuple[int, tuple[int, ...]]]) -> bytes:
    """Pack everything that precedes the pixel data: the header, the IFD and its long values (TIFF 6.0, section 2)."""
    values_offset = 8 + 2 + 12 * len(tags) + 4
    packed = {tag: struct.pack(f"<{len(values)}{_STRUCT_CODES[kind]}", *values) for tag, (kind, values) in tags.items()}
    out_of_line = {tag: value + b"\0" * (len(value) % 2) for tag, value in packed.items() if len(value) > 4}
    packed[273] = struct.pack("<I", values_offset + sum(map(len, out_of_line.values())))
    entries, values = [], b""
    for tag in sorted(tags):
        kind, numbers = tags[tag]
        value = packed[tag]
        if tag in out_of_line:
            value = struct.pack("<I", values_offset + len(values))
            values += out_of_line[tag]
        entries.append(struct.pack("<HHI4s", tag, kind, len(numbers), value))
    return struct.pack("<2sHIH", b"II", 42, 8, len(tags)) + b"".join(entries) + bytes(4) + values


def iter_npy_chunks(array: NDArray[Any]) -> Iterator[bytes]:
    """Yield in chunks the file that `numpy.save` writes for a little-endian, C-ordered copy of `array`."""
    little = array.dtype.newbyteorder("<")
    text = f"{{'descr': {little.str!r}, 'fortran_order': False, 'shape': {array.shape}, }}"
    text += " " * (21 - len(str(array.shape[0])))  # numpy reserves space for the first axis to grow.
    # Like numpy, add a full 64 spaces if the header is already aligned.
    header = text + " " * (64 - (10 + len(text) + 1) % 64) + "\n"
    yield b"\x93NUMPY\x01\x00" + struct.pack("<H", len(header)) + header.encode("ascii")
    rows_per_chunk = max(1, CHUNK_BYTES * len(array) // max(1, array.nbytes))
    for start in range(0, len(array), rows_per_chunk):
        yield array[start : start + rows_per_chunk].astype(little, copy=False).tobytes()


def check_size(width: int, height: int, bits: int) -> None:
    """Raise `InvalidValue` if an image with `bits` per pixel is empty or too large for BMP and TIFF."""
    if not (1 <= height <= SIDE_MAX and 1 <= width <= SIDE_MAX):
        raise InvalidValue(f"image of {width} × {height} pixels: expected 1 to {SIDE_MAX} per side")
    if (nbytes := width * height * bits // 8) > FILE_BYTES_MAX - CHUNK_BYTES:
        raise InvalidValue(
            f"image of {width} × {height} pixels is {nbytes} bytes; the limit is {FILE_BYTES_MAX}. Downscale it."
        )


assert _BMP_HEADER.size == 54
