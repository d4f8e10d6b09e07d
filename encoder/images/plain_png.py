"""Decodes ordinary PNG files with libspng, which is faster than Pillow and gives the same pixels.

Pillow has already read the header and enforced the limits. It also decodes every file that this module declines.
"""

from __future__ import annotations

import ctypes
import struct
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING

import numpy as np
from PIL import Image

from .pixel_reader import MappedImage

if TYPE_CHECKING:
    from ..native.layers import Bytes

_CHUNK = struct.Struct(">I4s")  # Its length and type. The data and a CRC follow.
_HEADER_BYTES = 33  # The signature and IHDR.
_LAYOUT = slice(24, 29)  # The bit depth, color type, compression, filter method and interlacing.
_PLAIN_LAYOUTS = {"RGB": b"\x08\x02\0\0\0", "RGBA": b"\x08\x06\0\0\0"}
_AFFECTS_PIXELS = frozenset({b"IHDR", b"tRNS", b"acTL", b"fcTL", b"fdAT"})
_END = b"\0\0\0\0IEND\xaeB`\x82"
_OPAQUE = 0xFF000000
_SPNG_FMT_RGBA8 = 1


def read_plain_png(image: Image.Image, data: bytes) -> Image.Image | None:
    """Decode `image`, which was opened from `data`, if it is an intact, still PNG with 8-bit RGB or RGBA samples.

    The result is a `MappedImage` if it is opaque, and otherwise in RGBA.
    """
    if image.format != "PNG" or data[12:16] != b"IHDR" or data[_LAYOUT] != _PLAIN_LAYOUTS.get(image.mode):
        return None
    if (library := _open_library()) is None or (stripped := _strip(memoryview(data))) is None:
        return None
    pixels = np.empty((image.height, image.width, 4), np.uint8)
    if not _decode(library, stripped, pixels):
        return None
    if image.mode == "RGB" or pixels.view("<u4").min() >= _OPAQUE:
        decoded: Image.Image = MappedImage(pixels)
    else:
        decoded = Image.fromarray(pixels)
    decoded.format, decoded.info = image.format, image.info
    return decoded


@cache
def _open_library() -> ctypes.CDLL | None:
    """Return the C interface of the libspng in pyspng, if both are present.

    `pyspng.load` holds the GIL, which would stop the images on all other cores while it decodes.
    """
    pointer, size, integer = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    try:
        library = ctypes.CDLL(import_module("pyspng._pyspng_c").__file__)
        library.spng_ctx_new.restype = pointer
        library.spng_ctx_free.argtypes = [pointer]
        library.spng_set_png_buffer.argtypes = [pointer, ctypes.c_char_p, size]
        library.spng_decode_image.argtypes = [pointer, pointer, size, integer, integer]
    except (ImportError, OSError, AttributeError):
        return None
    return library


def _decode(library: ctypes.CDLL, file: bytes, pixels: Bytes) -> bool:
    """Fill `pixels`, and return whether that succeeded. libspng verifies the checksums and the size of `pixels`."""
    if not (context := library.spng_ctx_new(0)):
        return False
    try:
        if library.spng_set_png_buffer(context, file, len(file)):
            return False
        return not library.spng_decode_image(context, pixels.ctypes.data, pixels.nbytes, _SPNG_FMT_RGBA8, 0)
    finally:
        library.spng_ctx_free(context)


def _strip(data: memoryview) -> bytes | None:
    """Return a file with only the header and the pixels, so that libspng interprets no metadata.

    Returns None if another chunk affects the pixels, or follows them, since that may hold an orientation.
    """
    offset, start = _HEADER_BYTES, None
    while offset + _CHUNK.size <= len(data):
        length, kind = _CHUNK.unpack_from(data, offset)
        end = offset + _CHUNK.size + length
        if kind == b"IDAT":
            start = start or offset
        elif start is not None:
            return b"".join((data[:_HEADER_BYTES], data[start:offset], _END)) if kind == b"IEND" else None
        elif kind in _AFFECTS_PIXELS:
            return None
        offset = end + 4
    return None
