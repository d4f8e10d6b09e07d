"""Data URLs (RFC 2397), in which OpenAI's clients send images."""

from __future__ import annotations

import re
from urllib.parse import unquote_to_bytes

import msgspec

from .errors import InvalidValue

_PREFIX = re.compile(r"\s{0,99}data:(?! )[^,]{0,200},", re.IGNORECASE)
# Unquoting allocates an object per escape, so it is done in chunks that never split one.
_PERCENT_CHUNK = re.compile(r".{1,65536}[^%]*", re.DOTALL)


def is_data_url(text: str) -> bool:
    return _PREFIX.match(text) is not None


def decode_data_url(url: str) -> bytes:
    """Return the contents of a URL that `is_data_url` accepts. Raises `InvalidValue` if its base64 is malformed."""
    comma = url.index(",")
    data = url[comma + 1 :].strip()
    if not url[:comma].lower().endswith(";base64"):
        return b"".join(unquote_to_bytes(chunk[0]) for chunk in _PERCENT_CHUNK.finditer(data))
    for space in " \t\r\n":
        if space in data:  # `replace` takes ten times as long to find nothing.
            data = data.replace(space, "")
    if len(data) % 4 and len(unpadded := data.rstrip("=")) % 4 == 0:  # Some clients pad data that needs no padding.
        data = unpadded
    try:
        return msgspec.convert(data, bytes)  # This is twice as fast as `base64`, and needs no copy as bytes.
    except ValueError as error:
        raise InvalidValue(f"invalid base64: {error}") from None
