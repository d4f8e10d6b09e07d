"""The object store interface, its exceptions and URL parsing. Use `factory.py` to open a store."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple, Protocol
from urllib.parse import SplitResult, unquote, urlsplit

from ...protocol.errors import EdgeCacheError, InvalidValue
from ..text_files import is_printable

SCHEMES = ("s3", "gs", "az", "file", "memory")
URL_CHARS_MAX = 1024

# Larger objects use a multipart upload, so that only failed parts are retried.
PART_BYTES = 8 * 1024 * 1024
# Concurrent parts would share a slow uplink and all time out together. One part needs 0.23 Mbit/s to arrive in time.
CONCURRENT_PARTS = 1
# Once connected, `download` and other callers detect stalled transfers themselves.
CONNECT_TIMEOUT_S = 5
REQUEST_TIMEOUT_S = 300
# obstore's internal retries. Their window opens when the first attempt starts, so it must outlast a slow part. It must
# also close before the request's signature expires, after 15 minutes. Callers may retry on top of these.
RETRIES_MAX = 2
RETRY_TIMEOUT_S = 2 * REQUEST_TIMEOUT_S
# Concurrency limits. A directory call occupies one or more obstore threads, which persist and use 10 to 40 KB each. A
# cloud call occupies a connection. A directory's writes have their own threads, under a separate limit of this size.
DIRECTORY_CALLS_MAX, CALLS_MAX = 4, 64
# The download chunk size. Only a whole chunk counts as progress, and 16 downloads may share 1 Mbit/s.
CHUNK_BYTES = 16 * 1024

Buffer = bytes | bytearray | memoryview


class ObjectStoreError(EdgeCacheError, OSError):
    """An object store operation failed, possibly for a transient reason."""


class RequestRejected(ObjectStoreError):
    """The store is reachable but rejected the credentials or the device's clock, or the bucket does not exist."""


class AccessDenied(RequestRejected):
    """The credentials are valid but lack permission for the operation. Some stores report a full quota this way."""

    def __init__(self, message: str, *, permission: str = "") -> None:
        """`permission` is the missing permission, if the provider reported it."""
        super().__init__(message)
        self.permission = permission


class FileAccessDenied(RequestRejected):
    """The file modes of a directory store keep this user out. Unlike `AccessDenied`, callers never work around it."""


class ObjectChanged(ObjectStoreError):
    """The object was modified during a download."""


@dataclass(frozen=True, slots=True)
class ObjectStream:
    """A streaming read of a byte range. `etag` and `size` describe the whole object."""

    etag: str | None
    size: int
    chunks: AsyncIterator[Buffer]


class ListedObject(NamedTuple):
    name: str
    size: int
    modified_s: float
    """The Unix time of the last write, by the store's clock."""


class ObjectStore(Protocol):
    """An asynchronous store of named blobs. Every method may raise `ObjectStoreError`."""

    async def open(
        self, name: str, start: int = 0, end: int | None = None, etag: str | None = None
    ) -> ObjectStream | None:
        """Start reading bytes `start` to `end` of an object, or return None if it does not exist.

        Raises `ObjectChanged` if `etag` is given and no longer matches.
        """

    async def size(self, name: str) -> int | None:
        """Return an object's size in bytes, or None if it does not exist."""

    async def put(self, name: str, data: Buffer) -> None:
        """Atomically create or replace an object."""

    async def delete(self, names: Sequence[str]) -> None:
        """Delete objects, ignoring any that do not exist."""

    def list(self, prefix: str) -> AsyncIterator[ListedObject]:
        """Yield each object under `prefix`, which must end with a slash."""

    async def list_folders(self, prefix: str) -> Sequence[str]:
        """Return the folders directly under `prefix`, such as `a/b` for the object `a/b/c`. This lists no objects."""


def folders_of(names: Iterable[str], prefix: str) -> list[str]:
    """Return the folders directly under `prefix` that hold any of the objects `names`, in sorted order."""
    folders = set()
    for name in names:
        folder, slash, _ = name.removeprefix(prefix).partition("/")
        if slash and name.startswith(prefix):
            folders.add(prefix + folder)
    return sorted(folders)


def file_url_to_path(url_parts: SplitResult) -> Path:
    """Return the normalized local path of a parsed file:// URL."""
    return Path(os.path.normpath(unquote(url_parts.path)))


def parse_store_url(url: str) -> SplitResult:
    """Validate and split an object store URL. Raises `InvalidValue` if it is malformed or unsupported."""
    if len(url) > URL_CHARS_MAX or not is_printable(url):
        raise InvalidValue(
            f"{url[:80]!a}: expected a URL of at most {URL_CHARS_MAX} printable characters (ASCII or Unicode)"
        )
    if not url.isprintable() and not url.startswith("file:"):  # A pasted space would silently select another prefix.
        raise InvalidValue(f"{url[:80]!a}: only a file:// URL may contain a Unicode space")
    parts = urlsplit(url)
    if parts.scheme not in SCHEMES:
        raise InvalidValue(f"{url[:80]!a}: expected {', '.join(f'{scheme}://' for scheme in SCHEMES)}")
    if "@" in parts.netloc or parts.query or parts.fragment:
        # Omit the URL from the message, because it may contain a secret.
        raise InvalidValue(
            f"{parts.scheme}:// URL with a user, query or fragment: credentials come from the environment"
        )
    if parts.scheme == "file" and (parts.netloc or not parts.path.strip("/")):
        raise InvalidValue(f"{url[:80]!a}: expected file:/// and an absolute path to a directory")
    if parts.scheme not in ("file", "memory") and not parts.netloc:
        raise InvalidValue(f"{url[:80]!a}: expected a bucket or container after {parts.scheme}://")
    return parts
