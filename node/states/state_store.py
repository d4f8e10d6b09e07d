"""Keeps shared states on this node's disk, within a share of their own.

A state is stored as chunks of one size. As a single entry, it could fill the disk's write queue, and states of many
sizes would each start a segment of their own. A state that lacks a chunk is useless, so the others are then dropped.

The disk never evicts a chunk for an ordinary entry, and gives chunks up before any indexed file (`Need.STATE`). Reads
are not reported to it, because a hit would move a chunk behind those files. This module keeps the states within their
share, by replacing the least recently used. `TieredStore` hides them from everything that lists, copies or uploads
entries, and keeps them out of memory.
"""

from __future__ import annotations

import asyncio
import struct
from typing import TYPE_CHECKING, Final

from ...protocol import payload as payloads
from ...protocol.errors import EdgeCacheError
from ...protocol.keys import FeatureKey
from ...protocol.labels import FILE_SHARE
from ...protocol.links import STATES_ENCODER, is_state
from ...protocol.states import CHUNK_BYTES, CHUNK_SHAPE, count_chunks
from ..eviction.policy import NO_HINTS

if TYPE_CHECKING:
    from ..tiers.tier import Bytes
    from ..tiers.tiered_store import TieredStore
    from ..validity.admission import ValidityChecker
    from ..writes.local_writer import LocalWriter

DISK_SHARE: Final = 0.5
# A chunk's headers and its slot's padding take 1.6%, as does the disk's own index, and one segment is partly empty.
_USABLE_SHARE: Final = 0.95
DISK_OPEN_TIMEOUT_S: Final = 30.0
CHUNKS_PER_SYNC: Final = 16
_NAME_BYTES: Final = 24
# In place of an image's digest, a chunk's key has the start of the state's digest, the state's size and an index.
_CHUNK_ID: Final = struct.Struct(f"<{_NAME_BYTES}sII")


class StateNotStored(EdgeCacheError):
    """This node's disk cannot take a state."""


class StateStore:
    """The states on this node."""

    def __init__(self, store: TieredStore, validity: ValidityChecker, writer: LocalWriter) -> None:
        self._store = store
        self._disk = None if store.disk is None else store.disk.tier
        self._validity = validity
        self._writer = writer
        # The size of each complete state by its name, least recently used first. The disk bounds this table.
        self._sizes: dict[bytes, int] = {}
        self._chunk_count = 0
        self._evictions = 0
        self._lock = asyncio.Lock()
        if self._disk is not None:
            self._disk.eviction_listeners.append(self._on_eviction)
            self._disk.drop_listeners.append(self._on_drop)

    @property
    def room_bytes(self) -> int:
        """The most that all states may take: half of the disk, or else what indexed files leave of their share."""
        if self._disk is None:
            return 0
        usable_bytes = _USABLE_SHARE * self._disk.capacity_bytes
        return max(0, int(min(DISK_SHARE * usable_bytes, FILE_SHARE * usable_bytes - self._disk.protected_bytes)))

    def counters(self) -> dict[str, int]:
        return {
            "items": len(self._sizes),
            "used_bytes": self._chunk_count * CHUNK_BYTES,
            "capacity_bytes": self.room_bytes,
            "evictions": self._evictions,
        }

    async def open(self) -> None:
        """Find the states of an earlier run, and drop those for which a smaller disk has no room."""
        await self._store.disk_gate.is_restored.wait()
        async with self._lock:
            await self._find_stored()
            self._make_room(0)

    async def read(self, digest: bytes, start: int, size_bytes: int) -> tuple[bytes, int] | None:
        """Return a range of a state and its total size, or None if this node cannot serve that state."""
        name = digest[:_NAME_BYTES]
        if not self._store.disk_gate.is_checked:
            return None
        if name not in self._sizes and not self._lock.locked():
            async with self._lock:
                await self._find_stored()
        if (total_bytes := self._sizes.get(name)) is None:
            return None
        if start == 0:
            self._sizes[name] = self._sizes.pop(name)
        end = min(start + size_bytes, total_bytes)
        parts = []
        for index in range(start // CHUNK_BYTES, count_chunks(end)):
            key = _chunk_key(name, total_bytes, index).packed
            chunk = await self._store.read(key)
            if chunk is None or not self._store.disk_gate.is_visible(key) or not self._validity.may_serve(chunk):
                return None
            offset = index * CHUNK_BYTES
            parts.append(payloads.get_bytes(chunk)[max(0, start - offset) : end - offset])
        return b"".join(parts), total_bytes

    async def put(self, digest: bytes, state: Bytes) -> None:
        """Write a state durably, in place of the least recently used ones if need be. Raises `StateNotStored`."""
        disk, gate = self._disk, self._store.disk_gate
        if disk is None:
            raise StateNotStored("this node has no disk, and states are kept only there. Start it with --disk.")
        if not await gate.wait_until_readable(DISK_OPEN_TIMEOUT_S) or not gate.is_checked:
            raise StateNotStored("this node's disk is not open. See `edgecache status`.")
        name = digest[:_NAME_BYTES]
        keys = _list_keys(name, len(state))
        async with self._lock:
            if len(keys) * CHUNK_BYTES > self.room_bytes:
                raise StateNotStored(_describe_shortage(len(state)))
            await self._find_stored()
            self._discard(name)
            self._make_room(len(keys))
            is_stored = False
            try:
                await disk.flush()  # Otherwise, the new chunks would overtake those deletes, and find no room.
                is_stored = await self._write(keys, memoryview(state))
            finally:
                if is_stored:
                    self._add(name, len(state))
                else:
                    self._remove_chunks(name, len(state))
            if not is_stored:
                raise StateNotStored(disk.last_error or _describe_shortage(len(state)))

    async def _write(self, keys: list[FeatureKey], state: memoryview) -> bool:
        assert self._disk is not None
        for first in range(0, len(keys), CHUNKS_PER_SYNC):
            batch = enumerate(keys[first : first + CHUNKS_PER_SYNC], first)
            writes = [self._write_chunk(key, state[index * CHUNK_BYTES :][:CHUNK_BYTES]) for index, key in batch]
            if not all(await asyncio.gather(*writes)):
                return False
        return all(key.packed in self._disk for key in keys)

    async def _write_chunk(self, key: FeatureKey, data: memoryview) -> bool:
        assert self._disk is not None
        chunk = payloads.encode_bytes(data, key, CHUNK_SHAPE)
        chunk = chunk.with_entry_version(self._writer.version_for_fill(key), is_put=False)
        is_accepted = await self._store.put_ahead(
            chunk, lambda: self._validity.may_serve(chunk), NO_HINTS, is_bulk=True, hides=False
        )
        return is_accepted and await self._disk.flush(key.packed)

    async def _find_stored(self) -> None:
        """List the disk's states, unless all are known. A disk that has failed may load them at any time."""
        if self._disk is None or self._disk.count_of(STATES_ENCODER.digest) <= self._chunk_count:
            return
        found: dict[tuple[bytes, int], int] = {}
        for keys in self._disk.scan([STATES_ENCODER.digest]):
            for key in filter(is_state, keys):
                name, size_bytes, _ = _CHUNK_ID.unpack_from(key)
                if (version := self._disk.entry_version_of(key)) is not None:
                    found[name, size_bytes] = version.created_s
            await asyncio.sleep(0)
        for name, size_bytes in sorted(found, key=found.__getitem__):
            if self._sizes.get(name) == size_bytes:
                continue
            if name not in self._sizes and all(key.packed in self._disk for key in _list_keys(name, size_bytes)):
                self._add(name, size_bytes)
            else:
                self._remove_chunks(name, size_bytes)
            await asyncio.sleep(0)

    def _add(self, name: bytes, size_bytes: int) -> None:
        self._sizes[name] = size_bytes
        self._chunk_count += count_chunks(size_bytes)

    def _forget(self, name: bytes) -> int:
        """Remove a state from the table, and return its size or 0."""
        size_bytes = self._sizes.pop(name, 0)
        self._chunk_count -= count_chunks(size_bytes)
        return size_bytes

    def _discard(self, name: bytes) -> None:
        self._remove_chunks(name, self._forget(name))

    def _remove_chunks(self, name: bytes, size_bytes: int) -> None:
        for key in _list_keys(name, size_bytes):
            self._store.evict(key.packed)

    def _make_room(self, chunk_count: int) -> None:
        while self._sizes and (self._chunk_count + chunk_count) * CHUNK_BYTES > self.room_bytes:
            self._discard(next(iter(self._sizes)))
            self._evictions += 1

    def _on_eviction(self, key: bytes) -> None:
        if is_state(key) and (size_bytes := self._forget(name := key[:_NAME_BYTES])):
            self._evictions += 1
            asyncio.get_running_loop().call_soon(self._remove_chunks, name, size_bytes)

    def _on_drop(self, key: bytes) -> None:
        # The disk is in the middle of a change, and may yet report this drop as an eviction.
        if is_state(key) and key[:_NAME_BYTES] in self._sizes:
            asyncio.get_running_loop().call_soon(self._discard, key[:_NAME_BYTES])


def _chunk_key(name: bytes, size_bytes: int, index: int) -> FeatureKey:
    return FeatureKey(_CHUNK_ID.pack(name, size_bytes, index), STATES_ENCODER)


def _list_keys(name: bytes, size_bytes: int) -> list[FeatureKey]:
    return [_chunk_key(name, size_bytes, index) for index in range(count_chunks(size_bytes))]


def _describe_shortage(size_bytes: int) -> str:
    return (
        f"this node's disk has no room for a state of {size_bytes / 1e6:,.1f} MB. States get at most half of it, and "
        "only what indexed files leave. Raise its --disk."
    )
