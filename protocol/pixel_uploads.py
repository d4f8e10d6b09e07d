"""Recognizes the files in which clients upload decoded pixels (`client/images/pixel_files.py`)."""

from __future__ import annotations

import re

# A BMP file of 72 dpi without a palette, or an uncompressed TIFF file whose tags come first and start with its width.
_HEADER = re.compile(
    rb"BM.{8}\x36\0\0\0.{24}(\x13\x0b\0\0){2}|II\*\0\x08\0\0\0..\0\x01\x04\0.{32}\x03\x01\x03\0\x01\0\0\0\x01\0",
    re.DOTALL,
)


def is_pixel_upload(image: bytes) -> bool:
    """Return whether `image` may be decoded pixels. Some files on disk look the same, which only slows `rm` down."""
    return _HEADER.match(image) is not None
