"""Strips metadata that prevents a decoder from reading an otherwise valid image."""

from __future__ import annotations

import struct
import zlib
from itertools import islice

from ...common.exif import EXIF_PREFIX, iter_entries
from ...common.jpeg import SEGMENTS_MAX, START_OF_SCAN, iter_segments

_PNG_SIGNATURE = b"\x89PNG\r\n\x1a\n"
_IMAGE_CHUNKS = frozenset({b"IHDR", b"PLTE", b"tRNS", b"IDAT", b"IEND"})
_EXIF_CHUNK = b"eXIf"
_JPEG_SIGNATURE = b"\xff\xd8\xff"
_EXIF_MARKER = 0xE1
_X_RESOLUTION_TAG = 0x011A
_UNKNOWN_TAG = b"\xff\xff"


def strip_metadata(data: bytes) -> bytes | None:
    """Return a PNG or AVIF file without its metadata, preserving the orientation. Return None for other formats."""
    if data.startswith(_PNG_SIGNATURE):
        return _strip_png(data)
    if data[4:8] == b"ftyp" and (items := data.find(b"mdat")) > 0:
        # Decoders skip items of unknown type. AVIF stores the orientation outside the EXIF item.
        return data[:items].replace(b"Exif", b"skip") + data[items:]
    return None


def hide_jpeg_resolution(data: bytes) -> bytes | None:
    """Return a JPEG whose EXIF resolution has an unknown tag, or None if `data` has no such resolution.

    Pillow 13.1 reads that tag when it opens a file, and rejects the file if the value is malformed.
    """
    if not data.startswith(_JPEG_SIGNATURE):
        return None
    for marker, body, end in islice(iter_segments(data), SEGMENTS_MAX):
        if marker == START_OF_SCAN or end > len(data):
            break
        if marker == _EXIF_MARKER and body.startswith(EXIF_PREFIX):
            for entry in iter_entries(body):
                if entry.tag == _X_RESOLUTION_TAG:
                    at = end - len(body) + entry.offset
                    return data[:at] + _UNKNOWN_TAG + data[at + len(_UNKNOWN_TAG) :]
    return None


def _strip_png(data: bytes) -> bytes:
    """Return the PNG with only its image chunks and its EXIF chunk, whose checksum is recomputed.

    A bad metadata checksum should not reject the image: libpng, and therefore every browser, skips such chunks.
    """
    kept, start = [_PNG_SIGNATURE], len(_PNG_SIGNATURE)
    while start + 12 <= len(data):
        length, kind = struct.unpack_from(">I4s", data, start)
        end = start + 12 + length
        if kind == _EXIF_CHUNK:
            kept.append(data[start : end - 4] + struct.pack(">I", zlib.crc32(data[start + 4 : end - 4])))
        elif kind in _IMAGE_CHUNKS:
            kept.append(data[start:end])
        start = end
    return b"".join(kept)
