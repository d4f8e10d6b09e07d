"""A cloud backend that writes one object per entry and also reads from packs (`packs.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import chain
from typing import TYPE_CHECKING

from ....common.objectstore import names
from ....common.objectstore.base import AccessDenied, ObjectStoreError
from ....common.objectstore.download import download
from ....protocol.keys import DIGEST_BYTES
from ....protocol.payload import (
    ENTRY_VERSION_BYTES,
    PAYLOAD_BYTES_MAX,
    PAYLOAD_TAG_BYTES,
    EntryVersion,
    is_version_1,
    parse,
    read_entry_version,
)
from .backend import DeleteRefused, Operation
from .packs import PackCatalog

if TYPE_CHECKING:
    from ....common.objectstore.base import Buffer, ListedObject, ObjectStore
    from ....protocol.keys import EncoderIdentity
    from .expiry_sweep import ExpirySweep

ENCODERS_MAX = 4096  # Limits both the descriptions listed for an image delete and those that this node writes.
_DELETE_BATCH_SIZE = 1000
# This limit is shared by all writers. Each request needs a connection, or a thread if the store is a directory.
_CONCURRENT_REQUESTS_MAX = 16
# Limits on the descriptions that a node reads to discover unknown encoders.
_DESCRIPTIONS_MAX, _DESCRIPTION_BYTES_MAX = 256, 4096
# Below this size, checking whether a put is already stored costs as much as uploading it: one round trip.
_CHECK_BEFORE_UPLOAD_BYTES = 16 * 1024
# Replaces an object that cannot be deleted. It is shorter than any payload, but long enough for range requests.
ERASED = b"Erased by edgecache. This object may be deleted.".ljust(ENTRY_VERSION_BYTES)


class ObjectBackend:
    """A `CloudBackend` that stores features in an object store."""

    def __init__(self, objects: ObjectStore, now: Callable[[], float], *, reads_libraries: bool = True) -> None:
        """Turn `reads_libraries` off on a node with an age limit, which cannot serve their entries."""
        self._reads_libraries = reads_libraries
        self.packs = PackCatalog(objects, now)
        self._objects = objects
        self._described: set[bytes] = set()
        self._request_limit = asyncio.Semaphore(_CONCURRENT_REQUESTS_MAX)

    def is_known_present(self, key: bytes) -> bool:
        """Return whether a cached pack index contains `key`."""
        return self._reads_libraries and self.packs.find(key) is not None

    async def get(self, key: bytes) -> Buffer | None:
        """Return the data for `key` from a pack or a standalone object, or None on a miss."""
        if not self._reads_libraries:
            return await self._get_standalone(key)
        if self.packs.find(key) is not None:
            return await self.packs.read(key) or await self._get_standalone(key)
        # A download that waited for the listing of packs would lose its race with the encoder.
        self.packs.refresh_if_due(key[DIGEST_BYTES:])
        return await self._get_standalone(key) or await self.packs.read(key)

    async def _get_standalone(self, key: bytes) -> Buffer | None:
        found = await asyncio.gather(
            *(download(self._objects, name, bytes_max=PAYLOAD_BYTES_MAX) for name in _object_names(key))
        )
        live = [data for data in found if data is not None and data != ERASED]
        return max(live, key=read_entry_version, default=None)

    async def has(self, key: bytes) -> bool:
        """Return whether `key` exists in a pack or as a standalone object."""
        if await self._is_in_library(key):
            return True
        # An archived object still has a size, but cannot be read.
        return any(await asyncio.gather(*map(self._read_header, _object_names(key))))

    async def _is_in_library(self, key: bytes) -> bool:
        return self._reads_libraries and await self.packs.lookup(key) is not None

    async def _read_header(self, name: str) -> bytes | None:
        """Return the start of a payload, or None if its object is missing, erased or archived."""
        header = await download(self._objects, name, 0, ENTRY_VERSION_BYTES, bytes_max=ENTRY_VERSION_BYTES)
        return None if header is None or header == ERASED else bytes(header)

    async def _find_objects(self, key: bytes) -> list[str]:
        """Return the names of the standalone objects that exist for `key`, ignoring erased ones."""
        return [name for name in _object_names(key) if await self._objects.size(name) not in (None, len(ERASED))]

    async def put(self, key: bytes, data: memoryview, age_s: float, *, must_replace: bool) -> bool:
        """Upload the object for `key`. Returns False if it was skipped because the entry is already stored.

        The encoder's description is uploaded first if it is missing. `must_replace` also deletes the object in the
        other payload format and hides any packed copy. Without it, an object whose stamp is at least as high stays,
        since it may be a put. `age_s` is unused.
        """
        name, shadowed = _object_names(key) if is_version_1(data) else reversed(_object_names(key))
        stamp = read_entry_version(data).stamp
        if not must_replace and await self._is_in_library(key):
            return False
        stored = other = None
        if not must_replace:
            stored, other = await asyncio.gather(self._read_header(name), self._read_header(shadowed))
        elif len(data) > _CHECK_BEFORE_UPLOAD_BYTES:
            stored = await self._read_header(name)
        is_new = stored is None or stored[:PAYLOAD_TAG_BYTES] != data[:PAYLOAD_TAG_BYTES]
        if not must_replace:
            highest = max(read_entry_version(header or b"").stamp for header in (stored, other))
            if not is_new or highest >= max(stamp, 1):
                return False
        await self._ensure_description(key[DIGEST_BYTES:], data)
        if must_replace:  # This comes first, because after a crash no node may know that the old value was replaced.
            await self.remove_shadowed(key, data)
            if await self.packs.lookup(key) is not None or self.packs.is_partial(key):
                await self._hide_in_packs([key])
        if is_new:
            await self._objects.put(name, data)
        return is_new

    async def remove_shadowed(self, key: bytes, current: memoryview) -> None:
        """Delete the object that holds `key` in a different payload format from `current`, the payload to keep."""
        name = names.feature_name_v2(key) if is_version_1(current) else names.feature_name(key)
        if await self._objects.size(name) is not None:  # A versioned bucket stores a marker for every delete.
            await self._erase([name])

    async def _erase(self, objects: Sequence[str]) -> None:
        """Delete the named objects, or else overwrite them with `ERASED`. Raises `DeleteRefused` if neither works."""
        try:
            await self._objects.delete(objects)
        except ObjectStoreError as refusal:
            for name in objects:
                if await self._objects.size(name) in (None, len(ERASED)):
                    continue
                try:
                    await self._objects.put(name, ERASED)
                except ObjectStoreError:
                    raise DeleteRefused(str(refusal)) from None

    async def _hide_in_packs(self, keys: Sequence[bytes]) -> None:
        """Write a tombstone object for each key that may be in a pack."""
        for key in filter(self.packs.may_have, keys):
            await self._objects.put(names.tombstone_name(key), b"")
            self.packs.mark_deleted(key)

    async def encoders(self) -> list[EncoderIdentity]:
        """Return a bounded list of the encoders described in the store, or an empty list if listing is denied."""
        try:
            digests = await self._list_encoder_digests(_DESCRIPTIONS_MAX)
        except AccessDenied:
            return []
        identities = await asyncio.gather(*map(self._fetch_identity, digests))
        return [identity for identity in identities if identity is not None]

    async def has_encoder(self, encoder: bytes) -> bool:
        """Return whether any object or pack exists for an encoder digest."""
        for kind in (names.FEATURES, names.FEATURES_2, names.PACKS):
            if await anext(self._objects.list(names.encoder_prefix(kind, encoder)), None) is not None:
                return True
        return False

    async def _fetch_identity(self, encoder: bytes) -> EncoderIdentity | None:
        """Download the description for an encoder digest and return its identity, or None if there is none."""
        async with self._request_limit:
            description = await download(
                self._objects, names.descriptor_name(encoder), bytes_max=_DESCRIPTION_BYTES_MAX
            )
        return None if description is None else names.parse_identity(bytes(description), encoder)

    async def _list_encoder_digests(self, limit: int) -> list[bytes]:
        """Return the digests of up to `limit` encoders that have a description in the store."""
        digests: list[bytes] = []
        async for name, _, _ in self._objects.list(names.ENCODERS):
            encoder = names.parse_trailing_digest(name.removesuffix(".json"))
            if encoder is not None and len(digests) < limit:
                digests.append(encoder)
        return digests

    async def remove(self, keys: Sequence[bytes]) -> int:
        """Delete the objects for `keys`, write tombstones for packed copies and return how many keys existed."""
        for encoder in dict.fromkeys(key[DIGEST_BYTES:] for key in keys):
            await self.packs.refresh(encoder)
        packed = [key for key in keys if self.packs.find(key) is not None]
        objects = await asyncio.gather(*map(self._find_objects_throttled, keys))
        standalone = [key for key, object_names in zip(keys, objects, strict=True) if object_names]
        found = {*packed, *standalone}
        refused: dict[bytes, ObjectStoreError] = {}
        try:
            if standalone:  # This comes first, because it may free the space that a tombstone needs.
                await self._erase(list(chain.from_iterable(objects)))
        except DeleteRefused as error:
            refused |= dict.fromkeys(standalone, error)
        try:
            await self._hide_in_packs(keys)
        except ObjectStoreError as error:
            refused |= dict.fromkeys(filter(self.packs.may_have, keys), error)
        if refused:
            raise DeleteRefused(str(next(iter(refused.values()))), found, refused)
        return len(found)

    async def _find_objects_throttled(self, key: bytes) -> list[str]:
        """Return the names of the standalone objects for `key`, subject to the concurrency limit."""
        async with self._request_limit:
            return await self._find_objects(key)

    async def remove_image(self, digest: bytes) -> int:
        """Delete an image's entries and return their number. Raises `AccessDenied` if encoders cannot be listed."""
        return await self.remove([digest + encoder for encoder in await self._list_encoder_digests(ENCODERS_MAX)])

    async def remove_encoder(self, encoder: bytes) -> int:
        """Delete the entries, packs and tombstones of an encoder digest, and return the number of objects deleted.

        Its description stays. Other nodes write it only once, and `remove_image` would not find their later uploads.
        """
        self.packs.drop_encoder(encoder)
        deleted = 0
        for kind in (names.FEATURES, names.FEATURES_2, names.PACKS, names.REMOVED):
            deleted += await self._delete_all(names.encoder_prefix(kind, encoder))
        return deleted

    async def _delete_all(self, prefix: str) -> int:
        deleted = 0
        batch: list[str] = []
        async for name, _, _ in self._objects.list(prefix):
            batch.append(name)
            if len(batch) == _DELETE_BATCH_SIZE:
                await self._objects.delete(batch)
                deleted, batch = deleted + len(batch), []
        if batch:
            await self._objects.delete(batch)
        return deleted + len(batch)

    async def purge(self, encoder: bytes, is_obsolete: Callable[[EntryVersion], bool]) -> int:
        """Delete an encoder digest's objects whose versions satisfy `is_obsolete`, and return their number.

        This sends one range request per standalone object. A pack counts as one object without a stamp. So does an
        archived object, whose header cannot be read and which could otherwise be restored later.
        """
        deleted = 0
        for kind in (names.FEATURES, names.FEATURES_2):
            batch: list[str] = []
            async for name, size, _ in self._objects.list(names.encoder_prefix(kind, encoder)):
                if size > len(ERASED):
                    batch.append(name)
                if len(batch) == _CONCURRENT_REQUESTS_MAX:
                    deleted, batch = deleted + await self._purge_batch(batch, is_obsolete), []
            deleted += await self._purge_batch(batch, is_obsolete)
        if is_obsolete(EntryVersion()):
            async for name, _, _ in self._objects.list(names.encoder_prefix(names.PACKS, encoder)):
                await self._erase([name])
                deleted += 1
            with suppress(AccessDenied):  # Tombstones that remain only hide entries of a rebuilt library.
                await self._delete_all(names.encoder_prefix(names.REMOVED, encoder))
            self.packs.drop_encoder(encoder)
        return deleted

    async def _purge_batch(self, objects: Sequence[str], is_obsolete: Callable[[EntryVersion], bool]) -> int:
        """Read the version of each object, erase the obsolete objects and return their number."""
        headers = zip(objects, await asyncio.gather(*map(self._read_header, objects)), strict=True)
        obsolete = [name for name, header in headers if is_obsolete(read_entry_version(header or b""))]
        if obsolete:
            await self._erase(obsolete)
        return len(obsolete)

    async def expire(self, sweep: ExpirySweep) -> int:
        """Delete the expired objects among those that `sweep` selects from a listing, and return their number."""
        deleted = 0
        batch: list[ListedObject] = []
        async for listed in self._objects.list(names.FEATURES):  # This prefix includes both payload formats.
            if listed.size > len(ERASED) and names.parse_trailing_digest(listed.name) and sweep.select(listed):
                batch.append(listed)
            if len(batch) == _CONCURRENT_REQUESTS_MAX:
                deleted += await self._expire_batch(batch, sweep)
                batch = []
        return deleted + await self._expire_batch(batch, sweep)

    async def _expire_batch(self, batch: Sequence[ListedObject], sweep: ExpirySweep) -> int:
        headers = await asyncio.gather(*(self._read_header(listed.name) for listed in batch))
        expired = []
        for listed, header in zip(batch, headers, strict=True):
            if sweep.judge(listed, None if header is None else read_entry_version(header).created_s):
                expired.append(listed.name)
        if expired:
            await self._erase(expired)
        return len(expired)

    async def has_library(self) -> bool:
        """Return whether any encoder has a pack."""
        return await anext(self._objects.list(names.PACKS), None) is not None

    async def probe(self, operation: Operation) -> None:
        """Read, write or delete an object that holds no entry."""
        match operation:
            case Operation.READS:
                await self._read_header(names.PROBE)
            case Operation.UPLOADS:
                await self._objects.put(names.PROBE, names.PROBE_TEXT)
                with suppress(ObjectStoreError):
                    await self._objects.delete([names.PROBE])
            case Operation.DELETES:
                await self._erase([names.PROBE])

    async def close(self) -> None:
        """Cancel any pack index refreshes in flight."""
        await self.packs.close()

    async def _ensure_description(self, encoder: bytes, data: memoryview) -> None:
        """Upload the description of a payload's encoder unless it exists, since overwriting may not be permitted."""
        if encoder not in self._described and len(self._described) < ENCODERS_MAX:
            name, description = names.descriptor_name(encoder), names.serialize_identity(parse(data).key.encoder)
            if await self._objects.size(name) != len(description):
                await self._objects.put(name, description)
            self._described.add(encoder)


def _object_names(key: bytes) -> tuple[str, str]:
    """Return the object names for `key` in both payload formats."""
    return names.feature_name(key), names.feature_name_v2(key)
