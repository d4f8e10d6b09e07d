"""Text inputs for encoders with a joint text and image space, such as CLIP and SigLIP.

A text is wrapped in its own file format, so it is cached, shared and encoded like an image. No image starts with its
header, and image-only encoders reject it.
"""

from __future__ import annotations

import re
from typing import Final

NO_TRUNCATION: Final = 0
TRUNCATE_TO_FIT: Final = -1
TRUNCATION_TOKENS_MAX: Final = 999_999_999

_HEADER: Final = re.compile(rb"edgecache text(?: (-1|\d{1,9}))?\0")


def wrap_text(text: str, truncation: int | None = None) -> bytes:
    """Wrap `text` in a file that can be sent in place of an image.

    `truncation` is a number of tokens to keep, `TRUNCATE_TO_FIT` or `NO_TRUNCATION`. It is written to the header and
    therefore changes the key. Encoders that predate truncation reject such a header.
    """
    option = "" if truncation is None else f" {truncation}"
    return f"edgecache text{option}\0{text}".encode()


def is_text(file: bytes) -> bool:
    """Return whether `file` contains wrapped text rather than an image."""
    return _HEADER.match(file) is not None


def unwrap_text(file: bytes) -> str:
    """Return the text in a `file` for which `is_text` is true. Invalid UTF-8 becomes U+FFFD."""
    return file.partition(b"\0")[2].decode(errors="replace")


def read_truncation(file: bytes) -> int:
    """Return the truncation requested by a file created by `wrap_text`."""
    header = _HEADER.match(file)
    return int(header[1]) if header and header[1] else NO_TRUNCATION
