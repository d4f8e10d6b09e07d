"""Builds a feature library: precomputed features that nodes can fetch from an object store.

1. Read the indexes of the existing packs.
2. Hash the images and skip those that are already stored.
3. Encode the rest in local processes or on a Dask cluster.
4. Upload each pack when it is full.

A build can be interrupted at any time. The next run resumes with a granularity of one pack (64 MiB).
"""

from __future__ import annotations

import asyncio
import functools
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import BrokenExecutor, Executor
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from ...common.objectstore import names
from ...common.objectstore.base import ObjectStoreError
from ...common.objectstore.pack import PackIndex, PackWriter
from ...common.objectstore.pack_reader import read_index
from ...protocol import payload as payloads
from ...protocol.errors import CorruptPayload, EdgeCacheError, ImageError, InvalidValue
from ...protocol.keys import EncoderIdentity, SearchableKey, digest_of
from ..images.image_set import SUFFIXES, list_images
from ..load import Encoder, load

if TYPE_CHECKING:
    from ...common.objectstore.base import ObjectStore

BATCH_IMAGES = 8
BATCH_BYTES_MAX = 64 * 1024 * 1024
# The same as a node's upload limit. Larger image files are reported as failures without being read.
IMAGE_BYTES_MAX = 256 * 1024 * 1024
UPLOAD_ATTEMPTS = 4
UPLOAD_PAUSE_S = 1.0
FAILURES_LISTED_MAX = 20
_INDEX_CONCURRENCY = 16

_T = TypeVar("_T")


@dataclass(slots=True)
class BuildStats:
    """The counters of a library build. The field names are the keys of the `--json` output."""

    images: int = 0
    """The number of files examined."""
    encoded: int = 0
    there: int = 0
    """The number of images that were already stored or duplicate another file in this run."""
    failed: int = 0
    failures: list[str] = field(default_factory=list)
    """The path and error of the first `FAILURES_LISTED_MAX` failures."""
    packs: int = 0
    nbytes: int = 0
    """Bytes uploaded."""


class _Image(NamedTuple):
    path: Path
    digest: bytes
    data: bytes


@dataclass(frozen=True, slots=True)
class WorkerPool:
    """An executor for encoding, and the number of concurrent batches needed to saturate it."""

    executor: Executor
    concurrency: int


def find_images(paths: Sequence[Path]) -> list[Path]:
    """Expand directories in `paths` recursively and return the image files without duplicates.

    Raises `InvalidValue` if a path does not exist or contains no images.
    """
    files: dict[Path, None] = {}
    for path in paths:
        if path.is_dir():
            found = list_images(path)
            if not found:
                raise InvalidValue(f"{path}: no image files ({', '.join(SUFFIXES)}) found")
            files.update(dict.fromkeys(found))
        elif path.is_file():
            files[path] = None
        else:
            raise InvalidValue(f"{path}: no such file or directory")
    return list(files)


class LibraryBuilder:
    """Encodes images and uploads their features in packs. Each instance supports one call to `build`."""

    def __init__(
        self, spec: str, objects: ObjectStore, workers: WorkerPool, progress: Callable[[BuildStats], None]
    ) -> None:
        """Prepare a build that calls `progress` with the updated counters as it advances."""
        self.stats = BuildStats()
        self._spec = spec
        self._objects = objects
        self._workers = workers
        self._progress = progress
        self._indexes: list[PackIndex] = []
        self._submitted: set[bytes] = set()
        self._in_flight: dict[asyncio.Task[list[bytes | str]], list[_Image]] = {}

    async def build(self, images: Sequence[Path]) -> BuildStats:
        """Encode and upload the images that are not yet stored, and return the counters.

        Unreadable, oversized and undecodable files are counted as failures and do not stop the build.

        Raises:
            InvalidValue: If the encoder spec is invalid.
            ObjectStoreError: If the object store fails or rejects an upload.
        """
        identity = await self._run_in_worker(_get_encoder_identity, self._spec)
        await self._load_indexes(identity)
        await self._upload(names.descriptor_name(identity.digest), names.serialize_identity(identity))
        self._writer = PackWriter(identity.digest)
        batches = self._iter_missing_batches(images)
        try:
            while (batch := await asyncio.to_thread(next, batches, None)) is not None:
                task = asyncio.ensure_future(
                    self._run_in_worker(_encode_payloads, self._spec, [image.data for image in batch])
                )
                self._in_flight[task] = batch
                while len(self._in_flight) >= self._workers.concurrency:
                    await self._collect()
            while self._in_flight:
                await self._collect()
        finally:
            for task in self._in_flight:
                task.cancel()
            await self._upload_pack()  # Upload even after an interruption, so that finished work is not repeated.
        self._progress(self.stats)
        return self.stats

    async def _load_indexes(self, identity: EncoderIdentity) -> None:
        """Fetch the indexes of the packs already stored for this encoder."""
        listed = [pack async for pack in self._objects.list(names.encoder_prefix(names.PACKS, identity.digest))]
        packs = [(name, size) for name, size, _ in listed if names.parse_trailing_digest(name) is not None]
        for start in range(0, len(packs), _INDEX_CONCURRENCY):
            batch = packs[start : start + _INDEX_CONCURRENCY]
            indexes = await asyncio.gather(*(self._read_index(name, size, identity) for name, size in batch))
            self._indexes += [index for index in indexes if index is not None]

    async def _read_index(self, name: str, size: int, identity: EncoderIdentity) -> PackIndex | None:
        """Return the index of the pack `name`, or None if it is corrupt."""
        try:
            return await read_index(self._objects, name, size, identity.digest)
        except CorruptPayload:  # Nodes cannot read this pack either.
            return None

    def _iter_missing_batches(self, images: Sequence[Path]) -> Iterator[list[_Image]]:
        """Read the files and yield batches of those that need encoding, counting skipped and unreadable ones."""
        batch: list[_Image] = []
        for path in images:
            self.stats.images += 1
            try:
                if (size := path.stat().st_size) > IMAGE_BYTES_MAX:
                    raise OSError(f"{size} bytes, at most {IMAGE_BYTES_MAX}")
                data = path.read_bytes()
            except OSError as error:
                self._record_failure(path, error.strerror or str(error))
                continue
            digest = digest_of(data)
            if digest in self._submitted or any(index.find(digest) is not None for index in self._indexes):
                self.stats.there += 1
                self._progress(self.stats)
                continue
            self._submitted.add(digest)
            batch.append(_Image(path, digest, data))
            if len(batch) == BATCH_IMAGES or sum(len(image.data) for image in batch) >= BATCH_BYTES_MAX:
                yield batch
                batch = []
        if batch:
            yield batch

    async def _collect(self) -> None:
        """Wait for at least one batch and add its features to the current pack, uploading the pack when it is full."""
        done, _ = await asyncio.wait(self._in_flight, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            for image, result in zip(self._in_flight.pop(task), task.result(), strict=True):
                if isinstance(result, str):
                    self._record_failure(image.path, result)
                    continue
                self._writer.add(image.digest, result)
                self.stats.encoded += 1
                if self._writer.is_full:
                    await self._upload_pack()
            self._progress(self.stats)

    async def _upload_pack(self) -> None:
        """Upload the current pack unless it is empty, and start a new one."""
        full, self._writer = self._writer, PackWriter(self._writer.encoder)
        if len(full):
            digest, data = full.finish()
            await self._upload(names.pack_name(full.encoder, digest), data)
            self.stats.packs += 1
            self.stats.nbytes += len(data)

    async def _upload(self, name: str, data: bytes | bytearray) -> None:
        """Upload an object, retrying with exponential backoff. Raises `ObjectStoreError` after the last attempt."""
        for attempt in range(1, UPLOAD_ATTEMPTS + 1):
            try:
                await self._objects.put(name, data)
                return
            except ObjectStoreError:
                if attempt == UPLOAD_ATTEMPTS:
                    raise
                await asyncio.sleep(UPLOAD_PAUSE_S * 2**attempt)

    async def _run_in_worker(self, work: Callable[..., _T], *arguments: object) -> _T:
        """Run `work` in the executor and return its result. Raises `EdgeCacheError` if a worker process dies."""
        try:
            return await asyncio.wrap_future(self._workers.executor.submit(work, *arguments))
        except BrokenExecutor:
            raise EdgeCacheError("a worker process died, possibly out of memory: try fewer --processes") from None

    def _record_failure(self, path: Path, reason: str) -> None:
        self.stats.failed += 1
        if len(self.stats.failures) < FAILURES_LISTED_MAX:
            self.stats.failures.append(f"{path}: {reason}")


# The functions below run in the worker processes.


@functools.lru_cache(maxsize=1)
def _load_cached_encoder(spec: str) -> Encoder:
    return load(spec)


def _get_encoder_identity(spec: str) -> EncoderIdentity:
    return _load_cached_encoder(spec).identity


def _encode_payloads(spec: str, images: list[bytes]) -> list[bytes | str]:
    """Return a serialized feature payload for each image file, or an error message in place of a bad image."""
    encoder = _load_cached_encoder(spec)
    results: list[bytes | str] = []
    for image, outcome in zip(images, encoder.encode_batch(images), strict=True):
        if isinstance(outcome, ImageError):
            results.append(str(outcome))
            continue
        try:
            results.append(bytes(payloads.encode(outcome, SearchableKey(digest_of(image), encoder.identity)).data))
        except InvalidValue as error:
            results.append(str(error))
    return results
