"""Serializes remote encoding errors, so that the requesting node raises the same exception."""

from __future__ import annotations

from typing import Final

from .errors import (
    DeadlyImage,
    EdgeCacheError,
    EncoderOverloaded,
    EncoderUnavailable,
    ImageError,
    ImageTooLarge,
    UndecodableImage,
    UnsupportedImage,
)
from .messages import MS_MAX, NotEncoded

REASON_CHARS_MAX = 1000

# Wire codes are append-only. An unknown code is treated as _UNAVAILABLE.
_UNAVAILABLE: Final = 0
_OVERLOADED: Final = 5
_ERROR_TYPES: Final[dict[int, type[ImageError]]] = {
    1: UnsupportedImage,
    2: UndecodableImage,
    3: ImageTooLarge,
    4: DeadlyImage,
}


def error_to_message(error: EdgeCacheError) -> NotEncoded:
    """Convert `error` to a NotEncoded message. Anything but an image error is reported as an unavailable encoder."""
    code = next((number for number, kind in _ERROR_TYPES.items() if type(error) is kind), _UNAVAILABLE)
    retry_s = error.retry_after_s if isinstance(error, EncoderUnavailable) else 1.0
    retry_ms = 0 if code else min(max(1, round(retry_s * 1000)), MS_MAX)
    if isinstance(error, EncoderOverloaded):
        code = _OVERLOADED
    return NotEncoded(code, str(error)[:REASON_CHARS_MAX], retry_ms)


def error_from_message(message: NotEncoded) -> ImageError | EncoderUnavailable:
    """Return the exception that a NotEncoded message represents."""
    reason = message.reason[:REASON_CHARS_MAX]
    if (kind := _ERROR_TYPES.get(message.code)) is not None:
        return kind(reason)
    error_type = EncoderOverloaded if message.code == _OVERLOADED else EncoderUnavailable
    return error_type(reason, retry_after_s=message.retry_ms / 1000)
