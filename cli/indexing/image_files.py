"""Gets the features of the image files that a command names, and reads only those that may have changed."""

from __future__ import annotations

from datetime import datetime
from typing import IO, TYPE_CHECKING, cast

from ...client.errors import Unreadable
from ...client.images.digest_table import FileRecord
from ...client.images.files import STANDARD_INPUT
from ...client.images.known_files import OpenFile, recall_path
from ...client.images.snapshot import ImageSnapshot, KnownFile, snapshot_bytes
from ...protocol.tensor_files import NPY_MAGIC, is_safetensors
from ..support.inputs import OversizedFile, read_contents, read_with
from .capture_time import find_capture_time

if TYPE_CHECKING:
    from ...client.calls.execution import Executor
    from ...client.client import Client
    from ...client.images.snapshot import ImageLike
    from ...protocol.features import Features
    from ..support.concurrency import RetryPolicy


class ImageFile:
    """A file, a pipe or standard input that should hold an image."""

    def __init__(self, path: str, *, like_rsync: bool) -> None:
        """With `like_rsync`, the size and timestamps of a file are trusted on any file system."""
        self.captured: datetime | None = None
        """The time in the EXIF data of the contents that `encode` used."""
        self._image: KnownFile | ImageSnapshot | OversizedFile | None = None
        self._path = path
        self._like_rsync = like_rsync

    async def identify(self) -> KnownFile | ImageSnapshot | OversizedFile:
        """Return the image with its digest. The file is read once, and only if it may have changed."""
        if self._image is None:
            self._image = self._recall()
        if self._image is None:
            self._image = await read_with(self._path, self._read)
        return self._image

    async def encode(self, cache: Client, retry: RetryPolicy, *, exact: bool) -> Features:
        """Return the features of the file. One that is too large to send is only looked up by digest.

        Raises:
            Unreadable: If the file cannot be read or sent, is empty or contains features.
            Refused: If the node rejects the request.
            NoNodeAnswers: If no node is reachable.
        """
        image = await self.identify()
        if not isinstance(image, OversizedFile):
            return await retry.run(lambda: cache.encode(cast("ImageLike", image), exact=exact))
        digest = image.digest
        if (features := await retry.run(lambda: cache.get(digest, exact=exact))) is None:
            raise image.to_error(self._path)
        return features

    def _recall(self) -> KnownFile | None:
        if self._path == STANDARD_INPUT or (known := recall_path(self._path, like_rsync=self._like_rsync)) is None:
            return None
        state, record = known
        if not record.is_inspected:
            return None
        self.captured = record.captured
        return KnownFile(record.digest, state.size_bytes, self._path, self._load)

    async def _load(self, executor: Executor) -> ImageSnapshot:
        image = await read_with(self._path, self._read)
        if isinstance(image, OversizedFile):
            raise image.to_error(self._path)
        return image

    def _read(self, file: IO[bytes]) -> ImageSnapshot | OversizedFile:
        known = OpenFile(file.fileno(), self._path if self._like_rsync else None)
        known.prepare_to_read()
        data = read_contents(self._path, file)
        if isinstance(data, OversizedFile):
            return data
        if not data:
            raise Unreadable(self._path, "the file is empty")
        if data.startswith(NPY_MAGIC) or is_safetensors(data):
            raise Unreadable(self._path, "contains features, not an image; use edgecache put --features FILE IMAGE")
        snapshot = snapshot_bytes(data, data)
        self.captured = find_capture_time(data)
        if self._path != STANDARD_INPUT:  # It may have begun in the middle of a file.
            known.remember(FileRecord(snapshot.digest, is_inspected=True, captured=self.captured))
        return snapshot
