"""A minimal TIFF writer for the scanner and scientific camera variants that Pillow cannot write."""

from __future__ import annotations

import struct
import zlib

PLAIN, DEFLATE = 1, 8


def tiff(
    size: tuple[int, int],
    pixels: bytes,
    bits: int | tuple[int, ...],
    *,
    order: str = "<",
    compression: int = PLAIN,
    photometric: int = 1,
    palette: tuple[int, ...] = (),
    **extra_tags: int,
) -> bytes:
    """Return a single-strip TIFF. `extra_tags` are given by number, such as t339=3."""
    data = pixels if compression == PLAIN else zlib.compress(pixels)
    depths = (bits,) if isinstance(bits, int) else bits
    tags: dict[int, tuple[int, ...]] = {
        256: (size[0],), 257: (size[1],), 258: depths, 259: (compression,), 262: (photometric,), 273: (8,),
        277: (len(depths),), 278: (size[1],), 279: (len(data),),
    } | {int(name[1:]): (value,) for name, value in extra_tags.items()}  # fmt: skip
    if palette:
        tags[320] = palette
    data += bytes(len(data) % 2)
    start = 8 + len(data)
    values_offset = start + 2 + 12 * len(tags) + 4
    directory, values = struct.pack(order + "H", len(tags)), b""
    for tag in sorted(tags):
        numbers = tags[tag]
        directory += struct.pack(order + "HHI", tag, 4, len(numbers))
        if len(numbers) == 1:
            directory += struct.pack(order + "I", numbers[0])
        else:
            directory += struct.pack(order + "I", values_offset + len(values))
            values += struct.pack(f"{order}{len(numbers)}I", *numbers)
    head = (b"II*\0" if order == "<" else b"MM\0*") + struct.pack(order + "I", start)
    return head + data + directory + bytes(4) + values
