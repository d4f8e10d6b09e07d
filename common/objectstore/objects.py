"""The interface and the errors of every object store, and the parts of its URL. `opening.py` opens one."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol
from urllib.parse import SplitResult, unquote, urlsplit

from ...protocol.errors import EdgeCacheError, InvalidValue

SCHEMES = ("s3", "gs", "az", "file", "memory")
URL_CHARS_MAX = 1024

# A larger upload goes in parts, several at once; a part that fails is sent again, not the whole.
PART_BYTES = 8 * 1024 * 1024
# The time to connect. After that `download` and each caller watch whether bytes move.
CONNECT_TIMEOUT_S = 5
REQUEST_TIMEOUT_S = 300
# The library's own retries, and the time for all of them. After those, a caller may try again.
RETRIES_MAX = 2
RETRY_TIMEOUT_S = 10
# Calls under way at a time. For a directory each call takes a thread or a few of the library's, which stay and have 10
# to 40 KB each; elsewhere it takes a connection.
DIRECTORY_CALLS_MAX, CALLS_MAX = 4, 64
# Bytes that a download passes on at a time; a break loses fewer than that.
CHUNK_BYTES = 64 * 1024

Buffer = bytes | bytearray | memoryview


class ObjectStoreError(EdgeCacheError, OSError):
    """The object store did not do what a caller asked, for a reason that may pass."""


class Refused(ObjectStoreError):
    """The object store answers, but refuses these credentials or this clock, or has no such bucket."""


class AccessDenied(Refused):
    """The store knows these credentials, and they have no right to do that."""

    def __init__(self, said: str, *, right: str = "") -> None:
        """`right`: the missing one, if the cloud named it."""
        super().__init__(said)
        self.right = right


class ObjectChanged(ObjectStoreError):
    """The object has changed since a download of it began."""


@dataclass(frozen=True, slots=True)
class Part:
    """An object from some byte on: its version, the size of the whole, and its bytes as they come."""

    etag: str | None
    size: int
    chunks: AsyncIterator[Buffer]


class Objects(Protocol):
    """Objects by name. Every method may raise ObjectStoreError."""

    async def open(self, name: str, start: int = 0, end: int | None = None, etag: str | None = None) -> Part | None:
        """The object from `start` to `end`; None if there is none. ObjectChanged if it is not the version `etag`."""

    async def size(self, name: str) -> int | None:
        """The size of an object in bytes; None if there is none."""

    async def put(self, name: str, data: Buffer) -> None:
        """Write an object, whole or not at all, in place of any older one."""

    async def delete(self, names: Sequence[str]) -> None:
        """Delete objects; one that does not exist counts as deleted."""

    def list(self, prefix: str) -> AsyncIterator[tuple[str, int]]:
        """Name and size of every object whose name begins with `prefix`, which ends with a slash."""


def directory_of(split: SplitResult) -> Path:
    """The directory that a file:// URL names."""
    return Path(os.path.normpath(unquote(split.path)))


def checked_url(url: str) -> SplitResult:
    """The parts of `url`; InvalidValue if it is not the URL of an object store."""
    if len(url) > URL_CHARS_MAX or not url.isprintable():
        raise InvalidValue(
            f"{url[:80]!a}: expected a URL of at most {URL_CHARS_MAX} printable characters, ASCII or not"
        )
    split = urlsplit(url)
    if split.scheme not in SCHEMES:
        raise InvalidValue(f"{url[:80]!a}: expected {', '.join(f'{scheme}://' for scheme in SCHEMES)}")
    if "@" in split.netloc or split.query or split.fragment:
        # Not shown: it may hold a secret.
        raise InvalidValue(
            f"{split.scheme}:// URL with a user, query or fragment: credentials come from the environment"
        )
    if split.scheme == "file" and (split.netloc or not split.path.strip("/")):
        raise InvalidValue(f"{url[:80]!a}: expected file:/// and an absolute path to a directory")
    if split.scheme not in ("file", "memory") and not split.netloc:
        raise InvalidValue(f"{url[:80]!a}: expected a bucket or container after {split.scheme}://")
    return split
