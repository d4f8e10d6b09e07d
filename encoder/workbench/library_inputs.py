"""Finds and reads the images of a library build, which may be files or objects in a bucket."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import unquote

from ...common.objectstore.base import (
    AccessDenied,
    ObjectStore,
    ObjectStoreError,
    RequestRejected,
    file_url_to_path,
    parse_store_url,
)
from ...common.objectstore.download import download
from ...common.objectstore.factory import open_object_store
from ...common.tasks import offload_if_large
from ...protocol.errors import InvalidValue
from ...protocol.keys import digest_of
from ..images.image_set import SUFFIXES, list_images, select_images

# The same as a node's upload limit. Larger image files are reported as failures without being read.
IMAGE_BYTES_MAX = 256 * 1024 * 1024
CONCURRENT_READS_MAX = 16

_FILE_ROOT = "file://"
_URL = re.compile(r"[a-zA-Z][a-zA-Z0-9+.-]*://")
_URL_ESCAPES = str.maketrans({"%": "%25", "#": "%23", "?": "%3F"})


@dataclass(frozen=True, slots=True)
class ImageFile:
    """The place of an image. Its string works as an argument of `library build`."""

    name: str
    root: str = ""
    """The start of its URL, such as `s3://bucket/`. It is empty for a path, which only the driver can read."""

    def __str__(self) -> str:
        return self.root + self.name.translate(_URL_ESCAPES) if self.root else self.name


@dataclass(frozen=True, slots=True)
class Failure:
    """Why an image has no features."""

    reason: str
    is_from_model: bool = False
    """Whether the model raised or crashed, as opposed to a file that cannot be read or decoded."""


@dataclass(frozen=True, slots=True)
class Hashed:
    digest: bytes
    nbytes: int


def find_images(arguments: Sequence[str | Path]) -> list[ImageFile]:
    """Expand directories and the prefixes of buckets recursively, and return the images without duplicates.

    Raises:
        InvalidValue: If an argument does not exist or contains no images.
        ObjectStoreError: If a bucket cannot be listed.
    """
    files: dict[ImageFile, None] = {}
    for argument in map(str, arguments):
        if not _URL.match(argument):
            found = _list_path(Path(argument), "")
        elif (url_parts := parse_store_url(argument)).scheme == "file":
            found = _list_path(file_url_to_path(url_parts), _FILE_ROOT)
        else:
            found = asyncio.run(_list_bucket(argument))
        if not found:
            raise InvalidValue(f"{argument}: no image files ({', '.join(SUFFIXES)}) found")
        files.update(dict.fromkeys(found))
    return list(files)


def _list_path(path: Path, root: str) -> list[ImageFile]:
    if path.is_dir():
        return [ImageFile(str(file), root) for file in list_images(path)]
    if path.is_file():
        return [ImageFile(str(path), root)]
    raise InvalidValue(f"{path}: no such file or directory")


async def _list_bucket(url: str) -> list[ImageFile]:
    """Return the images below the prefix in `url`, or else the object of that name."""
    url_parts = parse_store_url(url)
    root = f"{url_parts.scheme}://{url_parts.netloc}/"
    path = unquote(url_parts.path).strip("/")
    prefix = f"{path}/" if path else ""
    try:
        # A folder's own marker has an empty name.
        names = [listed.name async for listed in open_object_store(url, is_foreign=True).list("") if listed.name]
        if not names and path and await open_object_store(root, is_foreign=True).size(path):
            return [ImageFile(path, root)]
    except OSError as error:
        raise ObjectStoreError(f"{url} cannot be listed: {error}") from None
    return [ImageFile(prefix + name, root) for name in select_images(names)]


class ImageReader:
    """Reads images with the credentials of this process.

    An unreadable file is a `Failure`. Credentials that are missing or invalid would fail every file, so they raise
    `InvalidValue` or `RequestRejected` instead.
    """

    def __init__(self) -> None:
        self._buckets: dict[str, ObjectStore] = {}
        self._limit = asyncio.Semaphore(CONCURRENT_READS_MAX)

    async def read(self, file: ImageFile) -> bytes | Failure:
        async with self._limit:
            return await self._read(file)

    async def hash(self, file: ImageFile) -> Hashed | Failure:
        async with self._limit:  # This also bounds the files that wait in memory to be hashed.
            data = await self._read(file)
            if isinstance(data, Failure):
                return data
            return Hashed(await offload_if_large(len(data), digest_of, data), len(data))

    async def _read(self, file: ImageFile) -> bytes | Failure:
        try:
            if file.root in ("", _FILE_ROOT):
                return await asyncio.to_thread(_read_path, Path(file.name))
            if file.root not in self._buckets:
                self._buckets[file.root] = open_object_store(file.root, is_foreign=True)
            data = await download(self._buckets[file.root], file.name, bytes_max=IMAGE_BYTES_MAX)
        except AccessDenied as error:
            return Failure(str(error))
        except RequestRejected as error:
            raise RequestRejected(f"{file} cannot be read: {error}") from None
        except OSError as error:
            return Failure(error.strerror or str(error))
        return Failure("the object is missing or archived") if data is None else bytes(data)


def _read_path(path: Path) -> bytes:
    if (size := path.stat().st_size) > IMAGE_BYTES_MAX:
        raise OSError(f"{size} bytes, at most {IMAGE_BYTES_MAX}")
    return path.read_bytes()
