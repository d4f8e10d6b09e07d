"""`Objects` by the library obstore, with its errors turned into ours. Imported only if there is a URL."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import SplitResult

import obstore
from obstore import exceptions
from obstore.store import LocalStore, MemoryStore, S3Store, from_url

from ...protocol.errors import InvalidValue
from .aws import region_of, s3_options
from .objects import (
    CALLS_MAX,
    CHUNK_BYTES,
    CONNECT_TIMEOUT_S,
    DIRECTORY_CALLS_MAX,
    PART_BYTES,
    REQUEST_TIMEOUT_S,
    RETRIES_MAX,
    RETRY_TIMEOUT_S,
    AccessDenied,
    Buffer,
    ObjectChanged,
    ObjectStoreError,
    Part,
    Refused,
)
from .refusals import Kind, Refusal, understood

if TYPE_CHECKING:
    from obstore import GetResult
    from obstore.store import ClientConfig, ObjectStore, RetryConfig, S3Config

_T = TypeVar("_T")

_RETRIES: RetryConfig = {"max_retries": RETRIES_MAX, "retry_timeout": timedelta(seconds=RETRY_TIMEOUT_S)}

_log = logging.getLogger(__name__)


def in_memory() -> ObstoreObjects:
    """Objects in this process's memory."""
    return ObstoreObjects(MemoryStore(), CALLS_MAX)


def in_directory(path: Path) -> ObstoreObjects:
    """Objects as files below `path`. ObjectStoreError if there is no such directory."""
    try:
        return ObstoreObjects(LocalStore(path), DIRECTORY_CALLS_MAX)
    except (exceptions.BaseError, OSError, ValueError) as error:
        raise _translated(error, understood(str(error))) from None


def in_cloud(url: str, split: SplitResult, environment: Mapping[str, str]) -> ObstoreObjects:
    """Objects in a bucket or container. InvalidValue if the URL or the credentials cannot be used."""
    try:
        if split.scheme == "s3":
            return _in_s3(url, split.netloc, environment)
        return ObstoreObjects(from_url(url, client_options=_client_options(), retry_config=_RETRIES), CALLS_MAX)
    except InvalidValue:
        raise
    except (exceptions.BaseError, OSError, ValueError) as error:
        raise InvalidValue(f"{url}: {understood(str(error)).said}") from None


def _in_s3(url: str, bucket: str, environment: Mapping[str, str]) -> ObstoreObjects:
    config, provider = s3_options(environment)
    client_options = _client_options(environment.get("AWS_CA_BUNDLE"))

    def store(config: S3Config) -> ObjectStore:
        return S3Store.from_url(
            url, config=config, client_options=client_options, retry_config=_RETRIES, credential_provider=provider
        )

    async def elsewhere(known: str) -> ObjectStore | None:
        """The bucket's store in the right region: `known` from the refusal, or else from S3."""
        region: str | None = known
        if not region:
            region = await asyncio.to_thread(region_of, bucket, config.get("endpoint"), environment)
        if not region:
            return None
        _log.info("the bucket %s is in the region %s: set AWS_REGION=%s to save a request", bucket, region, region)
        return store({**config, "region": region})

    return ObstoreObjects(store(config), CALLS_MAX, elsewhere)


def _client_options(trusted: str | None = None) -> ClientConfig:
    """`trusted`: a file with certificates of authorities, for a store on the local network that has its own."""
    options: ClientConfig = {
        "timeout": f"{REQUEST_TIMEOUT_S}s",
        "connect_timeout": f"{CONNECT_TIMEOUT_S}s",
        # For an http:// endpoint that the user names, such as a local MinIO; the clouds' own use https.
        "allow_http": True,
    }
    if trusted is not None:
        try:
            options["root_certificate"] = Path(trusted).read_bytes()
        except OSError as error:
            _log.warning("AWS_CA_BUNDLE: %s cannot be read: %s", trusted, error.strerror)
    return options


class ObstoreObjects:
    """`Objects` by the library obstore."""

    def __init__(
        self,
        store: ObjectStore,
        calls_max: int,
        elsewhere: Callable[[str], Awaitable[ObjectStore | None]] | None = None,
    ) -> None:
        """`elsewhere` opens a bucket that is in another region; it gets the region's name, or "" if that is unknown."""
        self._store = store
        self._places = asyncio.Semaphore(calls_max)
        self._elsewhere = elsewhere
        self._moving = asyncio.Lock()

    async def open(self, name: str, start: int = 0, end: int | None = None, etag: str | None = None) -> Part | None:
        """As `Objects`."""
        options: obstore.GetOptions = {}
        if end is not None:
            options["range"] = (start, end)
        elif start:
            options["range"] = {"offset": start}
        if etag is not None:
            options["if_match"] = etag
        try:
            got = await self._call(lambda: obstore.get_async(self._store, name, options=options))
        except FileNotFoundError:
            return None
        return Part(got.meta["e_tag"], got.meta["size"], self._chunks(got))

    async def size(self, name: str) -> int | None:
        """As `Objects`."""
        try:
            return (await self._call(lambda: obstore.head_async(self._store, name)))["size"]
        except FileNotFoundError:
            return None

    async def put(self, name: str, data: Buffer) -> None:
        """As `Objects`."""
        is_large = len(data) > PART_BYTES
        try:
            await self._call(
                lambda: obstore.put_async(self._store, name, data, use_multipart=is_large, chunk_size=PART_BYTES)
            )
        except FileNotFoundError as error:
            raise ObjectStoreError(understood(str(error)).said) from None

    async def delete(self, names: Sequence[str]) -> None:
        """As `Objects`."""
        try:
            await self._call(lambda: obstore.delete_async(self._store, list(names)))
        except FileNotFoundError:  # in a directory the first missing object ends the call
            for name in names if len(names) > 1 else ():
                await self.delete([name])

    async def list(self, prefix: str) -> AsyncIterator[tuple[str, int]]:
        """As `Objects`."""
        batches: Any = None

        async def next_batch() -> Any:
            nonlocal batches
            if batches is None:  # also after a first request to the wrong region
                batches = obstore.list(self._store, prefix.rstrip("/"))
            try:
                return await anext(batches, None)
            except exceptions.BaseError:
                batches = None
                raise

        while (batch := await self._call(next_batch)) is not None:
            for meta in batch:
                yield meta["path"], meta["size"]

    async def _chunks(self, got: GetResult) -> AsyncIterator[Buffer]:
        chunks = aiter(got.stream(min_chunk_size=CHUNK_BYTES))
        while True:
            chunk = await self._call(lambda: anext(chunks, None))
            if chunk is None:
                return
            yield chunk

    async def _call(self, call: Callable[[], Awaitable[_T]], *, may_move: bool = True) -> _T:
        """The library's answer to `call`. Its errors become ours, on one line, but FileNotFoundError stays."""
        store = self._store
        try:
            async with self._places:
                return await call()
        except Exception as error:  # of many kinds: a panic of the library is one too
            refusal = understood(str(error))
            if not (refusal.kind is Kind.REGION and may_move and await self._has_moved(store, refusal)):
                raise _translated(error, refusal) from None
        return await self._call(call, may_move=False)

    async def _has_moved(self, store: ObjectStore, refusal: Refusal) -> bool:
        """Whether `store` has been replaced by one in the region where the bucket is."""
        async with self._moving:
            if self._store is store and self._elsewhere is not None:
                self._store = await self._elsewhere(refusal.region) or store
            return self._store is not store


def _translated(error: Exception, refusal: Refusal) -> Exception:
    """Turn an error of the library into one of ours; FileNotFoundError for a missing object."""
    if isinstance(error, exceptions.PreconditionError):
        return ObjectChanged(refusal.said)
    match refusal.kind:
        case Kind.RIGHT:
            return AccessDenied(refusal.said, right=refusal.right)
        case Kind.CREDENTIALS | Kind.BUCKET | Kind.REGION:
            return Refused(refusal.said)
        case Kind.ARCHIVED:  # as good as deleted: an encoder makes the features sooner than they come from there
            return FileNotFoundError(refusal.said)
    return error if isinstance(error, FileNotFoundError) else ObjectStoreError(refusal.said)
