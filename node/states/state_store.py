"""Keeps shared states on this node's disk, within a share of their own.

The disk never evicts a state for an ordinary entry, and gives states up before any indexed file (`Need.STATE`). This
class keeps them within their share, by replacing the least recently used. `TieredStore` hides them from everything that
lists, copies or uploads entries, and keeps them out of memory.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from ...common.tasks import offload_if_large
from ...protocol.errors import EdgeCacheError
from ...protocol.labels import FILE_SHARE
from ...protocol.links import STATES_ENCODER, is_state
from ...protocol.states import state_key
from ..eviction.policy import NO_HINTS

if TYPE_CHECKING:
    from ...protocol.payload import Payload
    from ..tiers.tier import Bytes
    from ..tiers.tiered_store import TieredStore
    from ..validity.admission import ValidityChecker
    from ..writes.local_writer import LocalWriter

DISK_SHARE: Final = 0.5
# Slots round their entries up by as much as 3%, and the disk's own index takes 1.6%.
_USABLE_SHARE: Final = 0.95
DISK_OPEN_TIMEOUT_S: Final = 30.0


class StateNotStored(EdgeCacheError):
    """This node's disk cannot take a state."""


class StateStore:
    """The states on this node."""

    def __init__(self, store: TieredStore, validity: ValidityChecker, writer: LocalWriter) -> None:
        self._store = store
        self._disk = None if store.disk is None else store.disk.tier
        self._validity = validity
        self._writer = writer
        self._sizes: dict[bytes, int] = {}  # The least recently used comes first. The disk bounds this table.
        self._used_bytes = 0
        self._replaced = 0
        self._lock = asyncio.Lock()
        if self._disk is not None:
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
            "used_bytes": self._used_bytes,
            "capacity_bytes": self.room_bytes,
            "evictions": self._replaced,
        }

    async def open(self) -> None:
        """Find the states of an earlier run, and drop those for which a smaller disk has no room."""
        await self._store.disk_gate.is_restored.wait()
        async with self._lock:
            await self._find_stored()
            await self._make_room(0)

    async def read(self, digest: bytes, start: int, size_bytes: int) -> tuple[Bytes, int] | None:
        """Return a range of a state's payload and its total size, or None if this node cannot serve that state."""
        key = state_key(digest).packed
        if self._disk is None or not self._is_servable(digest):
            return None
        total_bytes = self._disk.size_of(key)
        data = await self._disk.read_range(key, start, size_bytes)
        if data is None or not self._is_servable(digest):
            return None
        if start == 0:
            self._disk.touch(key, is_reuse=False)
            self._record_use(key)
        return data, total_bytes

    async def put(self, payload: Payload) -> None:
        """Write a state durably, in place of the least recently used ones if need be. Raises `StateNotStored`."""
        disk, gate = self._disk, self._store.disk_gate
        if disk is None:
            raise StateNotStored("this node has no disk, and states are kept only there. Start it with --disk.")
        if not await gate.wait_until_readable(DISK_OPEN_TIMEOUT_S) or not gate.is_checked:
            raise StateNotStored("this node's disk is not open. See `edgecache status`.")
        async with self._lock:
            if payload.nbytes > self.room_bytes or not disk.fits(payload.nbytes):
                raise StateNotStored(_describe_shortage(payload.nbytes))
            await self._find_stored()
            version = self._writer.version_for_fill(payload.key)
            stamped = await offload_if_large(payload.nbytes, payload.with_entry_version, version, is_put=False)
            is_stored = disk.fits_share(payload.nbytes) and await self._write(stamped)
            if not is_stored:
                raise StateNotStored(disk.last_error or _describe_shortage(payload.nbytes))

    async def _write(self, payload: Payload) -> bool:
        assert self._disk is not None
        key = payload.key.packed
        self._record_use(key)
        await self._make_room(payload.nbytes - self._sizes.get(key, 0))
        try:
            is_accepted = await self._store.put_ahead(
                payload, lambda: self._validity.may_serve(payload), NO_HINTS, is_bulk=True, hides=False
            )
            return is_accepted and await self._disk.flush(key)
        finally:
            self._record_use(key)

    def _is_servable(self, digest: bytes) -> bool:
        key = state_key(digest)
        gate = self._store.disk_gate
        version = self._store.entry_version_of(key.packed)
        if version is None or not gate.is_checked or not gate.is_visible(key.packed):
            return False
        return self._validity.may_serve_version(key, version)

    async def _find_stored(self) -> None:
        """List the disk's states, unless all are known. A disk that has failed may load them at any time."""
        if self._disk is None or self._disk.count_of(STATES_ENCODER.digest) <= len(self._sizes):
            return
        ranked: list[bytes] = []
        for keys in await self._disk.ranked_keys():
            ranked += filter(is_state, keys)
            await asyncio.sleep(0)
        for key in reversed(ranked):
            self._record_use(key)

    def _record_use(self, key: bytes) -> None:
        """Make `key` the most recently used, or forget it if the disk lacks it."""
        assert self._disk is not None
        self._used_bytes -= self._sizes.pop(key, 0)
        if size_bytes := self._disk.size_of(key):
            self._sizes[key] = size_bytes
            self._used_bytes += size_bytes

    async def _make_room(self, size_bytes: int) -> None:
        while self._sizes and self._used_bytes + size_bytes > self.room_bytes:
            oldest = next(iter(self._sizes))
            self._store.evict(oldest)
            self._record_use(oldest)
            self._replaced += 1
            assert self._disk is not None
            await self._disk.flush(oldest)  # Otherwise, the new state would overtake this delete, and find no room.

    def _on_drop(self, key: bytes) -> None:
        if key in self._sizes:
            self._record_use(key)


def _describe_shortage(size_bytes: int) -> str:
    return (
        f"this node's disk has no room for a state of {size_bytes / 1e6:,.1f} MB. States get at most half of it, and "
        "only what indexed files leave. Raise its --disk."
    )
