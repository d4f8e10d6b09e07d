"""Writes pixels as uncompressed files, whose digests name them: BMP, TIFF and npy.

This module sets every byte itself, so equal pixels have one digest on every machine and with every version of every
library, which no compressor promises. docs/digests.md says how to make these bytes elsewhere.

A file comes in parts, so that hashing needs no second copy of a picture: an array of 12 megapixels is packed and hashed
in 38 ms that way, and in 49 as one piece of 36 MB.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from hashlib import sha256
from typing import TYPE_CHECKING, Any, TypeAlias

import numpy as np

from ...protocol.errors import InvalidValue

if TYPE_CHECKING:
    from numpy.typing import NDArray

PART_BYTES = 256 * 1024  # what a processor's own cache holds

SIDE_MAX = 65_535
FILE_BYTES_MAX = 2**32 - 1  # lengths in both formats have 32 bits

Rows: TypeAlias = Callable[[int, int], bytes]
"""The bytes of the rows from one number up to another, as they stand in the file."""

_BMP_HEADER = struct.Struct("<2sIHHI IiiHHIIiiII")
_BMP_PIXELS_PER_METRE = 2835  # 72 dpi; no reader needs it, but digests depend on it

_ASCII, _SHORT, _LONG = 2, 3, 4
_VALUE = {_ASCII: "B", _SHORT: "H", _LONG: "I"}
_COLOURS = 256


@dataclass(frozen=True, slots=True)
class TiffForm:
    """The values of a pixel, as TIFF 6.0 names them: PhotometricInterpretation, BitsPerSample and so on."""

    photometric: int
    bits: tuple[int, ...]
    sample_format: int = 1
    """1 whole numbers, 2 with a sign, 3 floating point."""
    extra: tuple[int, ...] = ()
    """ExtraSamples, which follow the colours: 2 is alpha."""


# By Pillow's names of its modes: those that every version of Pillow opens unchanged.
TIFF_FORMS = {
    "1": TiffForm(1, (1,)),
    "L": TiffForm(1, (8,)),
    "LA": TiffForm(1, (8, 8), extra=(2,)),
    "P": TiffForm(3, (8,)),
    "RGB": TiffForm(2, (8, 8, 8)),
    "RGBA": TiffForm(2, (8, 8, 8, 8), extra=(2,)),
    "CMYK": TiffForm(5, (8, 8, 8, 8)),
    "LAB": TiffForm(8, (8, 8, 8)),
    "I;16": TiffForm(1, (16,)),
    "I": TiffForm(1, (32,), sample_format=2),
    "F": TiffForm(1, (32,), sample_format=3),
}


@dataclass(frozen=True, slots=True)
class PixelFile:
    """A file that is made anew, part by part, at each use."""

    parts: Callable[[], Iterable[bytes]]
    nbytes: int
    """Size of its pixels."""

    def digest(self) -> bytes:
        """Its SHA-256."""
        digest = sha256()
        for part in self.parts():
            digest.update(part)
        return digest.digest()

    def whole(self) -> bytes:
        """The whole file as bytes."""
        return b"".join(self.parts())


def bmp(pixels: NDArray[np.uint8]) -> bytes:
    """A BMP file of RGB `pixels`, uint8 (H, W, 3), 24 bits a pixel, the last row first as the format has it."""
    if pixels.dtype != np.uint8 or pixels.ndim != 3 or pixels.shape[2] != 3:
        raise InvalidValue(f"pixels of {pixels.dtype} {pixels.shape}: expected uint8 (H, W, 3)")
    height, width, _ = pixels.shape
    return b"".join(bmp_parts(width, height, lambda start, end: bmp_rows(pixels[start:end])))


def bmp_parts(width: int, height: int, rows: Rows) -> Iterator[bytes]:
    """A BMP file whose `rows` come as the format has them: blue first, the last row first, whole fours of bytes."""
    check_size(width, height, 24)
    row_bytes = bmp_row_bytes(width)
    nbytes = height * row_bytes
    yield _BMP_HEADER.pack(
        b"BM", _BMP_HEADER.size + nbytes, 0, 0, _BMP_HEADER.size,
        40, width, height, 1, 24, 0, nbytes, _BMP_PIXELS_PER_METRE, _BMP_PIXELS_PER_METRE, 0, 0,
    )  # fmt: skip
    at_once = max(1, PART_BYTES // row_bytes)
    for end in range(height, 0, -at_once):
        yield rows(max(0, end - at_once), end)


def bmp_row_bytes(width: int) -> int:
    """Size of a row of a BMP file."""
    return -(-3 * width // 4) * 4


def bmp_rows(pixels: NDArray[np.uint8]) -> bytes:
    """RGB `pixels`, uint8 (H, W, 3), as rows of a BMP file."""
    height, width, _ = pixels.shape
    rows = np.zeros((height, bmp_row_bytes(width)), np.uint8)
    blue_first = rows[:, : 3 * width].reshape(height, width, 3)
    for band in range(3):  # a third of the time of turning all three at once
        blue_first[:, :, band] = pixels[::-1, :, 2 - band]
    return rows.tobytes()


def tiff_parts(
    width: int, height: int, form: TiffForm, rows: Rows, *, orientation: int = 1, palette: bytes = b"", beside: str = ""
) -> Iterator[bytes]:
    """A little-endian TIFF file with one strip, and no tag that says nothing.

    `palette` is red, green and blue of each colour. `orientation` is EXIF's, for `rows` that are not upright.
    `beside` is what the format has no tag for; no reader looks at it.
    """
    check_size(width, height, sum(form.bits))
    row_bytes = -(-width * sum(form.bits) // 8)
    tags: dict[int, tuple[int, tuple[int, ...]]] = {
        256: (_LONG, (width,)),
        257: (_LONG, (height,)),
        258: (_SHORT, form.bits),
        259: (_SHORT, (1,)),  # not compressed
        262: (_SHORT, (form.photometric,)),
        273: (_LONG, (0,)),  # where the rows begin; set below
        277: (_SHORT, (len(form.bits),)),
        278: (_LONG, (height,)),
        279: (_LONG, (height * row_bytes,)),
    }
    if beside:
        tags[270] = _ASCII, (*beside.encode("ascii", "backslashreplace"), 0)
    if orientation != 1:
        tags[274] = _SHORT, (orientation,)
    if form.photometric == 3:
        colours = np.zeros((_COLOURS, 3), np.uint16)
        given = np.frombuffer(palette, np.uint8).reshape(-1, 3)[:_COLOURS]
        colours[: len(given)] = given
        tags[320] = _SHORT, tuple((257 * colours).T.ravel().tolist())  # 16 bits each, all reds first
    if form.extra:
        tags[338] = _SHORT, form.extra
    if form.sample_format != 1:
        tags[339] = _SHORT, (form.sample_format,) * len(form.bits)
    yield _tiff_head(tags)
    at_once = max(1, PART_BYTES // row_bytes)
    for start in range(0, height, at_once):
        yield rows(start, min(start + at_once, height))


def _tiff_head(tags: dict[int, tuple[int, tuple[int, ...]]]) -> bytes:
    """All bytes before the rows: TIFF 6.0, section 2."""
    values_at = 8 + 2 + 12 * len(tags) + 4
    packed = {tag: struct.pack(f"<{len(values)}{_VALUE[kind]}", *values) for tag, (kind, values) in tags.items()}
    beyond = {tag: value + b"\0" * (len(value) % 2) for tag, value in packed.items() if len(value) > 4}
    packed[273] = struct.pack("<I", values_at + sum(map(len, beyond.values())))
    entries, values = [], b""
    for tag in sorted(tags):
        kind, numbers = tags[tag]
        value = packed[tag]
        if tag in beyond:
            value = struct.pack("<I", values_at + len(values))
            values += beyond[tag]
        entries.append(struct.pack("<HHI4s", tag, kind, len(numbers), value))
    return struct.pack("<2sHIH", b"II", 42, 8, len(tags)) + b"".join(entries) + bytes(4) + values


def npy_parts(array: NDArray[Any]) -> Iterator[bytes]:
    """An npy file of `array`, as numpy.save writes it in little-endian and C order, whatever its own layout."""
    little = array.dtype.newbyteorder("<")
    text = f"{{'descr': {little.str!r}, 'fortran_order': False, 'shape': {array.shape}, }}"
    text += " " * (21 - len(str(array.shape[0])))  # numpy leaves room for the first axis to grow
    header = (
        text + " " * (64 - (10 + len(text) + 1) % 64) + "\n"
    )  # up to 64 spaces where none is needed, as numpy has it
    yield b"\x93NUMPY\x01\x00" + struct.pack("<H", len(header)) + header.encode("ascii")
    at_once = max(1, PART_BYTES * len(array) // max(1, array.nbytes))
    for start in range(0, len(array), at_once):
        yield array[start : start + at_once].astype(little, copy=False).tobytes()


def check_size(width: int, height: int, bits: int) -> None:
    """Refuse an empty picture, and one that these formats cannot hold."""
    if not (1 <= height <= SIDE_MAX and 1 <= width <= SIDE_MAX):
        raise InvalidValue(f"image of {width} × {height} pixels: expected 1 to {SIDE_MAX} each way")
    if (nbytes := width * height * bits // 8) > FILE_BYTES_MAX - PART_BYTES:
        raise InvalidValue(f"image of {width} × {height} pixels: {nbytes} bytes, at most {FILE_BYTES_MAX}")


assert _BMP_HEADER.size == 54
