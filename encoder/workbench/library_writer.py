"""Knows which images a feature library has, and adds entries to it in packs."""

from __future__ import annotations

import asyncio
from collections import deque
from contextlib import suppress
from typing import TYPE_CHECKING

from ...common.objectstore import names
from ...common.objectstore.base import ObjectStoreError
from ...common.objectstore.pack import PackIndex, PackWriter
from ...common.objectstore.pack_reader import list_packs, read_index
from ...common.objectstore.pack_table import PackTable
from ...protocol.errors import CorruptPayload

if TYPE_CHECKING:
    from ...common.objectstore.base import ListedObject, ObjectStore
    from ...protocol.keys import EncoderIdentity

UPLOAD_ATTEMPTS = 4
UPLOAD_PAUSE_S = 1.0
_INDEX_CONCURRENCY = 16


class LibraryWriter:
    """The library of one encoder. Its coroutines raise `ObjectStoreError` if the store keeps failing."""

    def __init__(self, objects: ObjectStore, identity: EncoderIdentity) -> None:
        self.identity = identity
        self.uploaded_packs = 0
        self.uploaded_bytes = 0
        self._objects = objects
        self._table = PackTable()
        self._added: set[bytes] = set()
        self._pack = PackWriter(identity.digest)
        self._finished: deque[tuple[bytes, bytearray]] = deque()  # A pack stays here if its upload is interrupted.
        self._upload_lock = asyncio.Lock()

    def __contains__(self, digest: bytes) -> bool:
        return digest in self._added or bool(self._table.find(digest))

    @property
    def is_empty(self) -> bool:
        return not (self._added or self._table)

    async def open(self) -> None:
        """Read the indexes of the existing packs, and upload the encoder's description."""
        encoder = self.identity.digest
        indexes: dict[str, PackIndex] = {}

        async def read(pack: ListedObject) -> None:
            with suppress(CorruptPayload):  # Nodes cannot read this pack either.
                if (index := await read_index(self._objects, pack.name, pack.size, encoder)) is not None:
                    indexes[pack.name] = index

        packs = await list_packs(self._objects, encoder)
        for start in range(0, len(packs), _INDEX_CONCURRENCY):
            await asyncio.gather(*map(read, packs[start : start + _INDEX_CONCURRENCY]))
        self._table = await asyncio.to_thread(self._table.with_packs, indexes)
        await self._upload(names.descriptor_name(encoder), names.serialize_identity(self.identity))

    def add(self, digest: bytes, payload: bytes) -> None:
        self._added.add(digest)
        self._pack.add(digest, payload)
        if self._pack.is_full:
            self._finish_pack()

    async def upload_full_packs(self) -> None:
        """Upload the full packs. While another caller is uploading the only one, return at once to fill the next."""
        if len(self._finished) > 1 or not self._upload_lock.locked():
            await self._upload_finished()

    async def _upload_finished(self) -> None:
        async with self._upload_lock:
            while self._finished:
                digest, data = self._finished[0]
                await self._upload(names.pack_name(self.identity.digest, digest), data)
                self._finished.popleft()
                self.uploaded_packs += 1
                self.uploaded_bytes += len(data)

    async def flush(self) -> None:
        """Upload every entry that has been added."""
        if len(self._pack):
            self._finish_pack()
        await self._upload_finished()

    def _finish_pack(self) -> None:
        self._finished.append(self._pack.finish())
        self._pack = PackWriter(self.identity.digest)

    async def _upload(self, name: str, data: bytes | bytearray) -> None:
        """Upload an object, retrying with exponential backoff."""
        for attempt in range(1, UPLOAD_ATTEMPTS + 1):
            try:
                await self._objects.put(name, data)
                return
            except ObjectStoreError:
                if attempt == UPLOAD_ATTEMPTS:
                    raise
                await asyncio.sleep(UPLOAD_PAUSE_S * 2**attempt)
