"""Text inputs for encoders with a joint text and image space: CLIP and SigLIP with `?output=projected`.

A text is wrapped in its own file format, so it is cached, shared and encoded like an image. No image starts with its
magic prefix, and image-only encoders reject it.
"""

from __future__ import annotations

from typing import Final

_MAGIC: Final = b"edgecache text\0"


def wrap_text(text: str) -> bytes:
    """Wrap `text` in a file that can be sent in place of an image."""
    return _MAGIC + text.encode()


def is_text(file: bytes) -> bool:
    """Return whether `file` contains wrapped text rather than an image."""
    return file.startswith(_MAGIC)


def unwrap_text(file: bytes) -> str:
    """Extract the text from a file created by `wrap_text`. Invalid UTF-8 becomes U+FFFD."""
    return file.removeprefix(_MAGIC).decode(errors="replace")
