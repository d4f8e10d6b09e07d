"""Walks the boxes of the ISO base media file format, the container of HEIC and AVIF."""

from __future__ import annotations

from collections.abc import Iterator


def iter_boxes(data: bytes, within: slice) -> Iterator[tuple[bytes, slice]]:
    """Yield the type and the position of the contents of each box in `data[within]`. The last may be truncated."""
    start, stop, _ = within.indices(len(data))
    while start + 8 <= stop:
        size, kind, contents = int.from_bytes(data[start : start + 4], "big"), data[start + 4 : start + 8], start + 8
        if size == 1:
            size, contents = int.from_bytes(data[contents : contents + 8], "big"), contents + 8
        start = start + size if size else stop
        if start < contents:  # Not a box. Cameras append proprietary data after the last one.
            return
        yield kind, slice(contents, start)
