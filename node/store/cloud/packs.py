"""The packs of an object store that this node knows: which pack holds which image, and where.

The node reads the indexes of all packs of an encoder once and keeps them, 48 bytes a feature. A library of 100,000
features takes 5 MB here; it says without a request what it holds, and each feature is one range read away.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from ....common.objectstore import names
from ....common.objectstore.download import download
from ....common.objectstore.objects import AccessDenied
from ....common.objectstore.pack import PackIndex
from ....common.objectstore.pack_reading import read_index
from ....protocol.errors import CorruptPayload
from ....protocol.keys import DIGEST_BYTES
from ....protocol.payload import PAYLOAD_BYTES_MAX

if TYPE_CHECKING:
    from ....common.objectstore.objects import Buffer, Objects

# A library is seldom built; its owner may restart the nodes that should see it at once.
REFRESH_S = 300.0
# After a failed look, the next one follows so long later.
RETRY_S = 60.0
INDEX_BYTES_MAX = 16 * 1024 * 1024
REMOVED_MAX = 65_536
_READS_TOGETHER = 8

_log = logging.getLogger(__name__)


class Place(NamedTuple):
    """Where a payload lies in a pack."""

    pack: str
    start: int
    end: int


@dataclass(slots=True)
class _Packs:
    """The known packs of one encoder."""

    read_at: float
    indexes: dict[str, PackIndex] = field(default_factory=dict)
    unusable: set[str] = field(default_factory=set)
    removed: set[bytes] = field(default_factory=set)
    are_listed: bool = True
    """False without permission to list: then there may be packs that only others know."""


class Packs:
    """Finds and reads features in packs."""

    def __init__(self, objects: Objects, now: Callable[[], float]) -> None:
        self._objects = objects
        self._now = now
        self._known: dict[bytes, _Packs] = {}
        self._reading: dict[bytes, asyncio.Task[None]] = {}
        self._failing: set[bytes] = set()  # encoders whose packs could not be read the last time

    @property
    def features(self) -> int:
        """The number of features in all known packs."""
        return sum(len(index) for packs in self._known.values() for index in packs.indexes.values())

    @property
    def nbytes(self) -> int:
        """Memory that the indexes take."""
        return sum(index.nbytes for packs in self._known.values() for index in packs.indexes.values())

    def find(self, key: bytes) -> Place | None:
        """Where `key` lies, as far as known here."""
        digest, packs = key[:DIGEST_BYTES], self._known.get(key[DIGEST_BYTES:])
        if packs is None or digest in packs.removed:
            return None
        for name, index in packs.indexes.items():
            if (place := index.find(digest)) is not None:
                return Place(name, place[0], place[0] + place[1])
        return None

    def may_have(self, key: bytes) -> bool:
        """Whether some node may still find `key` in a pack."""
        packs = self._known.get(key[DIGEST_BYTES:])
        return packs is None or not packs.are_listed or self.find(key) is not None

    async def look(self, key: bytes) -> Place | None:
        """Where `key` lies, after learning which packs there are. ObjectStoreError if that fails now."""
        encoder = key[DIGEST_BYTES:]
        packs = self._known.get(encoder)
        if packs is None:
            await self.refresh(encoder)
        elif self._now() - packs.read_at > REFRESH_S:
            self._reading_of(encoder)  # meanwhile use the packs already known
        return self.find(key)

    async def read(self, key: bytes) -> Buffer | None:
        """The payload of `key`; None if no pack has it. ObjectStoreError if the store cannot say now."""
        if (place := await self.look(key)) is None:
            return None
        data = await download(self._objects, place.pack, place.start, place.end, bytes_max=PAYLOAD_BYTES_MAX)
        if data is None and (packs := self._known.get(key[DIGEST_BYTES:])) is not None:
            packs.indexes.pop(place.pack, None)  # deleted, perhaps by an expiry rule
        return data

    async def refresh(self, encoder: bytes) -> None:
        """Learn which packs of `encoder` there are now. ObjectStoreError if that fails."""
        await asyncio.shield(self._reading_of(encoder))

    def forget(self, key: bytes) -> None:
        """Stop finding `key`."""
        if (packs := self._known.get(key[DIGEST_BYTES:])) is not None and len(packs.removed) < REMOVED_MAX:
            packs.removed.add(key[:DIGEST_BYTES])

    def forget_encoder(self, encoder: bytes) -> None:
        """Forget all packs of `encoder`."""
        self._known.pop(encoder, None)

    async def close(self) -> None:
        """Cancel all reading."""
        tasks = tuple(self._reading.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # -- inside -------------------------------------------------------------------------------------------------

    def _reading_of(self, encoder: bytes) -> asyncio.Task[None]:
        task = self._reading.get(encoder)
        if task is None:
            task = self._reading[encoder] = asyncio.ensure_future(self._read_indexes(encoder))
            task.add_done_callback(lambda done: self._ended(encoder, done))
        return task

    def _ended(self, encoder: bytes, task: asyncio.Task[None]) -> None:
        del self._reading[encoder]
        if task.cancelled() or (error := task.exception()) is None:
            self._failing.discard(encoder)
        elif (packs := self._known.get(encoder)) is not None:  # otherwise a caller waits for it, and gets the error
            packs.read_at = self._now() - REFRESH_S + RETRY_S
            if encoder not in self._failing:  # once, not at each attempt
                _log.warning("packs in the cloud cannot be read: %s", error)
            self._failing.add(encoder)

    async def _read_indexes(self, encoder: bytes) -> None:
        """List the packs, read the indexes of new ones, and learn which features were removed."""
        old = self._known.get(encoder)
        packs = _Packs(self._now())
        new: list[tuple[str, int]] = []
        try:
            async for name, _ in self._objects.list(names.of_encoder(names.REMOVED, encoder)):
                if (digest := names.last_digest(name)) is not None and len(packs.removed) < REMOVED_MAX:
                    packs.removed.add(digest)
            async for name, size in self._objects.list(names.of_encoder(names.PACKS, encoder)):
                if names.last_digest(name) is None or (old is not None and name in old.unusable):
                    continue
                if old is not None and name in old.indexes:
                    packs.indexes[name] = old.indexes[name]
                else:
                    new.append((name, size))
        except AccessDenied:  # without the list of removed features no pack may be read
            self._known[encoder] = _Packs(self._now(), are_listed=False)
            return
        if old is not None:
            packs.removed |= old.removed
            packs.unusable = old.unusable
        self._known[encoder] = packs
        for at in range(0, len(new), _READS_TOGETHER):
            batch = new[at : at + _READS_TOGETHER]
            indexes = await asyncio.gather(*(self._index(name, size, encoder, packs) for name, size in batch))
            packs.indexes.update((name, index) for (name, _), index in zip(batch, indexes, strict=True) if index)

    async def _index(self, name: str, size: int, encoder: bytes, packs: _Packs) -> PackIndex | None:
        if self.nbytes > INDEX_BYTES_MAX:
            _log.warning("pack %s… is not used: the indexes of packs take %d bytes", name[-64:][:8], INDEX_BYTES_MAX)
            return None
        try:
            return await read_index(self._objects, name, size, encoder)
        except CorruptPayload as error:
            packs.unusable.add(name)
            _log.warning("pack %s… is not used: %s", name[-64:][:8], error)
            return None
