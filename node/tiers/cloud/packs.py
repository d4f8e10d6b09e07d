"""A cache of the indexes of the packs in an object store.

The node downloads each of an encoder's pack indexes once. At 48 bytes per entry, a library of 100,000 entries takes 5
MB. Membership checks then need no request, and each read is a single range request.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from ....common.objectstore import names
from ....common.objectstore.base import AccessDenied
from ....common.objectstore.download import download
from ....common.objectstore.pack import LIBRARY_FEATURES_MAX, PackIndex
from ....common.objectstore.pack_reader import read_index
from ....protocol.errors import CorruptPayload
from ....protocol.keys import DIGEST_BYTES
from ....protocol.payload import PAYLOAD_BYTES_MAX

if TYPE_CHECKING:
    from ....common.objectstore.base import Buffer, ListedObject, ObjectStore

# Libraries are rarely built. Restart a node to make it see a new one immediately.
REFRESH_S = 300.0
# The delay before retrying a failed refresh.
RETRY_S = 60.0
REMOVED_MAX = 65_536  # With more tombstones, an encoder's packs are ignored, because any entry may have been deleted.
_CONCURRENT_READS_MAX = 8

_log = logging.getLogger(__name__)


class PackLocation(NamedTuple):
    """The byte range of a payload within a pack."""

    pack: str
    start: int
    end: int


@dataclass(slots=True)
class _EncoderPacks:
    """The known packs of one encoder."""

    read_at: float
    indexes: dict[str, PackIndex] = field(default_factory=dict)
    unusable: set[str] = field(default_factory=set)
    removed: set[bytes] = field(default_factory=set)
    is_partial: bool = False
    """Whether some packs were not loaded. Other nodes may have loaded them."""


class PackCatalog:
    """Finds and reads features in packs."""

    def __init__(self, objects: ObjectStore, now: Callable[[], float]) -> None:
        self._objects = objects
        self._now = now
        self._by_encoder: dict[bytes, _EncoderPacks] = {}
        self._refreshes: dict[bytes, asyncio.Task[None]] = {}
        self._failing: set[bytes] = set()  # Encoders whose last refresh failed.
        # Deletes load these without listing their tombstones, so reads must not use them.
        self._delete_indexes: dict[str, PackIndex | None] = {}
        self._delete_lock = asyncio.Lock()

    @property
    def features(self) -> int:
        """The number of features in all known packs."""
        return sum(len(index) for packs in self._by_encoder.values() for index in packs.indexes.values())

    def find(self, key: bytes) -> PackLocation | None:
        """Return the location of `key` without any I/O, or None if it is deleted or in no cached index."""
        digest, packs = key[:DIGEST_BYTES], self._by_encoder.get(key[DIGEST_BYTES:])
        if packs is None or digest in packs.removed or len(packs.removed) > REMOVED_MAX:
            return None
        for name, index in packs.indexes.items():
            if (location := index.find(digest)) is not None:
                return PackLocation(name, location[0], location[0] + location[1])
        return None

    def is_partial(self, key: bytes) -> bool:
        """Return whether the encoder of `key` has packs that this node has not loaded."""
        return (packs := self._by_encoder.get(key[DIGEST_BYTES:])) is not None and packs.is_partial

    async def lookup(self, key: bytes) -> PackLocation | None:
        """Return the location of `key`, or None, loading the indexes on first use.

        Raises:
            ObjectStoreError: If the indexes cannot be loaded.
        """
        encoder = key[DIGEST_BYTES:]
        if encoder not in self._by_encoder:
            await self.refresh(encoder)
        elif (refresh := self.refresh_if_due(encoder)) is not None and self.find(key) is None:
            await asyncio.wait([refresh])  # It may be in a new pack.
        return self.find(key)

    def refresh_if_due(self, encoder: bytes) -> asyncio.Task[None] | None:
        """Return the running refresh, starting one if the indexes are old. A timer would make idle nodes pay."""
        packs = self._by_encoder.get(encoder)
        if packs is None or self._now() - packs.read_at > REFRESH_S:
            return self._start_refresh(encoder)
        return self._refreshes.get(encoder)

    async def read(self, key: bytes) -> Buffer | None:
        """Download `key` from its pack, or return None if it is in none. Raises `ObjectStoreError` on failure."""
        if (location := await self.lookup(key)) is None:
            return None
        data = await download(self._objects, location.pack, location.start, location.end, bytes_max=PAYLOAD_BYTES_MAX)
        if data is None and (packs := self._by_encoder.get(key[DIGEST_BYTES:])) is not None:
            packs.indexes.pop(location.pack, None)  # The pack was deleted, perhaps by a lifecycle rule.
        return data

    async def refresh(self, encoder: bytes) -> None:
        """Update the cached pack indexes for `encoder`. Raises `ObjectStoreError` on failure."""
        await asyncio.shield(self._start_refresh(encoder))

    async def list_all(self) -> dict[bytes, list[ListedObject]] | None:
        """Return the packs of every encoder from one new listing, or None if listing is denied."""
        listing: dict[bytes, list[ListedObject]] = {}
        try:
            async for pack in self._objects.list(names.PACKS):
                encoder = names.parse_trailing_digest(pack.name.rpartition("/")[0])
                if encoder is not None and names.parse_trailing_digest(pack.name) is not None:
                    listing.setdefault(encoder, []).append(pack)
        except AccessDenied:
            return None
        return listing

    async def select_packed(
        self, keys: Sequence[bytes], listing: Mapping[bytes, Sequence[ListedObject]] | None
    ) -> dict[bytes, bool]:
        """Return the keys that a pack in `listing` may hold, each with whether that is certain. This lists nothing."""
        if listing is None:
            return dict.fromkeys(keys, False)
        selected = {}
        async with self._delete_lock:
            unserved = {pack.name for packs in listing.values() for pack in packs}
            unserved.difference_update(*(packs.indexes for packs in self._by_encoder.values()))
            for name, index in list(self._delete_indexes.items()):
                if index is None or name not in unserved:  # An unreadable pack may have been restored since.
                    del self._delete_indexes[name]
            for key in keys:
                is_packed = await self._search(key, listing.get(key[DIGEST_BYTES:], ()))
                if is_packed is not False:
                    selected[key] = bool(is_packed)
        return selected

    async def hide(self, key: bytes) -> None:
        """Write the tombstone that hides `key` in every pack."""
        await self._objects.put(names.tombstone_name(key), b"")
        await self.mark_deleted(key)

    async def mark_deleted(self, key: bytes) -> None:
        """Hide `key`, which has a tombstone, on this node without waiting for the next refresh."""
        encoder = key[DIGEST_BYTES:]
        if encoder in self._refreshes and encoder not in self._by_encoder:  # Its listing may predate the tombstone.
            await asyncio.wait([self._refreshes[encoder]])
        if (packs := self._by_encoder.get(key[DIGEST_BYTES:])) is not None and len(packs.removed) <= REMOVED_MAX:
            packs.removed.add(key[:DIGEST_BYTES])
            packs.is_partial |= len(packs.removed) > REMOVED_MAX

    def drop_encoder(self, encoder: bytes) -> None:
        """Discard the cached indexes for `encoder`."""
        self._by_encoder.pop(encoder, None)

    async def close(self) -> None:
        """Cancel all refreshes in flight."""
        tasks = tuple(self._refreshes.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # Internals

    async def _search(self, key: bytes, packs: Sequence[ListedObject]) -> bool | None:
        """Return whether one of `packs` holds `key`, or None if their indexes exceed `LIBRARY_FEATURES_MAX`."""
        encoder = key[DIGEST_BYTES:]
        served = self._by_encoder.get(encoder) or _EncoderPacks(0.0)
        unread = [pack for pack in packs if pack.name not in served.indexes and pack.name not in self._delete_indexes]
        while unread and self._has_room_for_indexes():
            batch, unread = unread[:_CONCURRENT_READS_MAX], unread[_CONCURRENT_READS_MAX:]
            indexes = await asyncio.gather(*(self._fetch_index(name, size, encoder, served) for name, size, _ in batch))
            self._delete_indexes.update(zip((pack.name for pack in batch), indexes, strict=True))
        for pack in packs:
            index = served.indexes.get(pack.name) or self._delete_indexes.get(pack.name)
            if index is not None and index.find(key[:DIGEST_BYTES]) is not None:
                return True
        return None if unread else False

    def _has_room_for_indexes(self) -> bool:
        return self.features + sum(len(index or ()) for index in self._delete_indexes.values()) < LIBRARY_FEATURES_MAX

    def _start_refresh(self, encoder: bytes) -> asyncio.Task[None]:
        """Return the refresh task for `encoder`, starting one if none is running (single-flight)."""
        task = self._refreshes.get(encoder)
        if task is None:
            task = self._refreshes[encoder] = asyncio.ensure_future(self._read_indexes(encoder))
            task.add_done_callback(lambda done: self._on_refresh_done(encoder, done))
        return task

    def _on_refresh_done(self, encoder: bytes, task: asyncio.Task[None]) -> None:
        """Clear a finished refresh and, if it failed, log the error and schedule a retry."""
        del self._refreshes[encoder]
        if task.cancelled() or (error := task.exception()) is None:
            self._failing.discard(encoder)
        elif (packs := self._by_encoder.get(encoder)) is not None:  # On the first load, the caller receives the error.
            packs.read_at = self._now() - REFRESH_S + RETRY_S
            if encoder not in self._failing:  # Log only the first of consecutive failures.
                _log.warning("Cannot read packs from the cloud: %s", error)
            self._failing.add(encoder)

    async def _read_indexes(self, encoder: bytes) -> None:
        """List an encoder's tombstones and packs, and download the indexes of new packs."""
        old = self._by_encoder.get(encoder)
        removed_before = set() if old is None else set(old.removed)
        packs = _EncoderPacks(self._now())
        new: list[tuple[str, int]] = []
        try:
            async for name, _, _ in self._objects.list(names.encoder_prefix(names.REMOVED, encoder)):
                if (digest := names.parse_trailing_digest(name)) is not None and len(packs.removed) <= REMOVED_MAX:
                    packs.removed.add(digest)
            async for name, size, _ in self._objects.list(names.encoder_prefix(names.PACKS, encoder)):
                if names.parse_trailing_digest(name) is None or (old is not None and name in old.unusable):
                    continue
                if old is not None and name in old.indexes:
                    packs.indexes[name] = old.indexes[name]
                else:
                    new.append((name, size))
        except AccessDenied:  # Packs cannot be read safely without the list of tombstones.
            self._by_encoder[encoder] = _EncoderPacks(self._now())
            return
        if old is not None:
            unlisted = old.removed - removed_before - packs.removed  # This node wrote them during the listing.
            packs.removed.update(islice(unlisted, REMOVED_MAX + 1 - len(packs.removed)))
            packs.unusable = old.unusable
        self._by_encoder[encoder] = packs
        packs.is_partial = bool(new or packs.indexes)
        if packs.is_partial and len(packs.removed) > REMOVED_MAX:
            _log.warning("Ignoring a feature library with more than %d deleted entries. Rebuild it.", REMOVED_MAX)
            return
        for at in range(0, len(new), _CONCURRENT_READS_MAX):
            if self.features >= LIBRARY_FEATURES_MAX:
                _log.warning(
                    "Skipping %d packs: a node loads up to %d library features.", len(new) - at, LIBRARY_FEATURES_MAX
                )
                return
            batch = new[at : at + _CONCURRENT_READS_MAX]
            indexes = await asyncio.gather(*(self._fetch_index(name, size, encoder, packs) for name, size in batch))
            packs.indexes.update((name, index) for (name, _), index in zip(batch, indexes, strict=True) if index)
        packs.is_partial = False

    async def _fetch_index(self, name: str, size: int, encoder: bytes, packs: _EncoderPacks) -> PackIndex | None:
        """Download the index of pack `name`, which has `size` bytes.

        Returns None if the pack is corrupt, and adds it to `packs.unusable`.
        """
        try:
            return await read_index(self._objects, name, size, encoder)
        except CorruptPayload as error:
            packs.unusable.add(name)
            _log.warning("Skipping pack %s…: %s", name[-64:][:8], error)
            return None
