"""Finds when a photograph was taken, without Pillow, which is optional for clients and needs plugins for HEIF."""

from __future__ import annotations

import os
import re
import struct
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime

from ...protocol.labels import TIME_S_MAX, to_timestamp

# EXIF data is structured as a TIFF file. JPEG and most HEIF files announce it with the first marker, and elsewhere its
# own header gives it away. Each marker comes with its distance from that header.
_MARKERS = ((b"Exif\0\0", 6), (b"II*\0", 0), (b"MM\0*", 0))
_BYTE_ORDERS = {b"II*\0": "<", b"MM\0*": ">"}
_MARKER_MATCHES_MAX = 8  # HEIF also uses the marker as an item type.
_EXIF_DIRECTORY_TAG = 0x8769
# DateTimeOriginal, DateTimeDigitized and DateTime, each with the tag of its UTC offset.
_TIME_TAGS = ((0x9003, 0x9011), (0x9004, 0x9012), (0x0132, 0x9010))
_TIME = re.compile(rb"\d{4}:\d\d:\d\d \d\d:\d\d:\d\d")
_OFFSET = re.compile(rb"[+-][01]\d:[0-5]\d")
_ENTRY_BYTES, _ENTRIES_MAX = 12, 1024
_JPEG_START, _JPEG_SCAN = b"\xff\xd8", 0xDA
_JPEG_SEGMENT = re.compile(rb"\xff([\xc0-\xcf\xda-\xfe])(..)", re.DOTALL)  # Its marker and length.
_JPEG_SEGMENTS_MAX = 1024


def find_capture_time(data: bytes) -> datetime | None:
    """Return the time in the EXIF data of the file contents `data`."""
    return next(_find_exif_times(data), None)


def choose_label_time(path: str, captured: datetime | None) -> float | None:
    """Return `captured` as a Unix time, or else the modification time of `path`.

    An EXIF time without an offset is local. A time that labels cannot represent becomes the nearest that they can, so
    that a search by period still finds the image.
    """
    if captured is not None and captured.year < 1970:  # Windows cannot convert these.
        return 0.0
    try:
        time_s = os.stat(path).st_mtime if captured is None else to_timestamp(captured)
    except (OSError, OverflowError, ValueError):
        return None
    return float(min(max(time_s, 0), TIME_S_MAX))


def _find_exif_times(data: bytes) -> Iterator[datetime]:
    """Yield the valid times in `data`, best first."""
    for start in _find_tiff_starts(data):
        if (order := _BYTE_ORDERS.get(data[start : start + 4])) is None:
            continue
        values: dict[int, int] = {}
        with suppress(struct.error):  # The data is truncated.
            values.update(_read_directory(data, start, order, *struct.unpack_from(order + "I", data, start + 4)))
            if _EXIF_DIRECTORY_TAG in values:
                values.update(_read_directory(data, start, order, values[_EXIF_DIRECTORY_TAG]))
        for time_tag, offset_tag in _TIME_TAGS:
            if time := _TIME.match(data, start + values.get(time_tag, 0)):
                offset = _OFFSET.match(data, start + values.get(offset_tag, 0))
                text, zone = (time[0] + offset[0], "%z") if offset else (time[0], "")
                with suppress(ValueError):  # A camera whose clock was never set writes zeros.
                    yield datetime.strptime(text.decode(), "%Y:%m:%d %H:%M:%S" + zone)


def _find_tiff_starts(data: bytes) -> Iterator[int]:
    yield 0  # TIFF, and most raw formats.
    end = _find_metadata_end(data)
    for marker, distance in _MARKERS:
        at = -1
        for _ in range(_MARKER_MATCHES_MAX):
            if (at := data.find(marker, at + 1, end)) < 0:
                break
            yield at + distance


def _find_metadata_end(data: bytes) -> int:
    """Return where the pixels of a well-formed JPEG begin. Any other file may have metadata up to its end."""
    if data.startswith(_JPEG_START):
        at = len(_JPEG_START)
        for _ in range(_JPEG_SEGMENTS_MAX):
            segment = _JPEG_SEGMENT.match(data, at)
            if segment is None:
                break
            if ord(segment[1]) == _JPEG_SCAN:
                return at
            at = segment.start(2) + int.from_bytes(segment[2], "big")
    return len(data)


def _read_directory(data: bytes, start: int, order: str, offset: int) -> Iterator[tuple[int, int]]:
    """Yield the tag and the value's offset of each entry. Raises `struct.error` at the end of `data`."""
    (count,) = struct.unpack_from(order + "H", data, start + offset)
    for index in range(min(count, _ENTRIES_MAX)):
        yield struct.unpack_from(order + "H6xI", data, start + offset + 2 + index * _ENTRY_BYTES)
