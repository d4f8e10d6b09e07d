"""User-defined keys, such as `name:shelf-17/2026-12-17`, which are accepted wherever a digest is.

Clients that agree on a name can share features without hashing or sending an image. Names are taken on trust: nothing
can verify that the features match the name.

A name is stored as a digest. It is hashed with a prefix that no image starts with, so the two cannot collide.
"""

from __future__ import annotations

import re
import unicodedata
from hashlib import sha256
from typing import Final

from .errors import InvalidValue

PREFIX: Final = "name:"
NAME_CHARS_MAX: Final = 200
EXPECTED: Final = f"1 to {NAME_CHARS_MAX} printable characters after {PREFIX}, separated only by single spaces"

_HASH_PREFIX = b"edgecache name\0"
_NAME = re.compile(r"\S+(?: \S+)*")


def is_name(text: str) -> bool:
    """Return whether `text` starts with `name:`."""
    return text.startswith(PREFIX)


def hashes_to_name(file: bytes) -> bool:
    """Return whether the digest of `file` may be that of a name."""
    return file.startswith(_HASH_PREFIX)


def digest_of_name(text: str) -> bytes:
    """Return the 32-byte digest for a `name:...` key. Raises `InvalidValue` if the name is invalid.

    Names are case-sensitive and normalized to Unicode NFC.
    """
    name = unicodedata.normalize("NFC", text.removeprefix(PREFIX))
    if len(name) > NAME_CHARS_MAX or not name.isprintable() or _NAME.fullmatch(name) is None:
        truncated = text if len(text) <= 80 else text[:77] + "..."
        raise InvalidValue(f"{truncated!a}: expected {EXPECTED}")
    return sha256(_HASH_PREFIX + name.encode()).digest()
