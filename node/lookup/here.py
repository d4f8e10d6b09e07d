"""Looks up features in this node's own tiers."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

from ...protocol.features import Source
from ..eviction.policy import Facts
from .found import FoundFeatures
from .search import CLOUD_TIMEOUT_S
from .unanswered import Unanswered

if TYPE_CHECKING:
    from ...protocol.keys import FeatureKey
    from ...protocol.payload import Payload
    from ..store.tiers import Tiers


# After startup, a request that this node cannot encode waits this long for the disk, which may hold the features.
OPENING_S = 5.0


class Here:
    """Reads from memory, disk and the cloud. Features below `min_fidelity` count as a miss.

    A miss is inconclusive if the disk has not opened or the cloud does not respond. Call `disk_miss_error` or
    `cloud_miss_error` immediately after a miss to find out.
    """

    def __init__(self, store: Tiers, name: str) -> None:
        self._store = store
        self._name = name

    def in_memory(self, key: FeatureKey, min_fidelity: float) -> FoundFeatures | None:
        """Return the features of `key` from memory, or None on a miss."""
        return self._found(self._store.get(key.packed), Source.MEMORY, min_fidelity)

    async def on_disk(self, key: FeatureKey, min_fidelity: float, facts: Facts) -> FoundFeatures | None:
        """Return the features of `key` from disk, or None on a miss."""
        packed = key.packed
        # Its fidelity was too low, or it has just arrived, such as by prefetch.
        if self._store.peek(packed) is not None:
            return self.in_memory(key, min_fidelity)
        if not self._store.is_on_disk(packed):
            return None
        return self._found(await self._store.get_from_disk(packed, facts=facts), Source.DISK, min_fidelity)

    async def sooner_on_disk(
        self, making: Coroutine[Any, Any, FoundFeatures], key: FeatureKey, min_fidelity: float, facts: Facts
    ) -> FoundFeatures:
        """Await `encode` while the disk opens. If the disk opens first or `encode` fails, try reading `key` from it."""
        if self._store.is_disk_open:
            return await making
        encoding = asyncio.ensure_future(making)
        opened = asyncio.ensure_future(self._store.disk_opened(OPENING_S))
        try:
            await asyncio.wait({encoding, opened}, return_when=asyncio.FIRST_COMPLETED)
            if encoding.done() and encoding.exception() is None:
                return encoding.result()
            if await opened and (found := await self.on_disk(key, min_fidelity, facts)) is not None:
                return found
            return await encoding
        finally:
            encoding.cancel()
            opened.cancel()

    async def in_cloud(self, key: FeatureKey, min_fidelity: float, facts: Facts) -> FoundFeatures | None:
        """Return the features of `key` from the cloud, or None on a miss."""
        payload = await self._store.get_from_cloud(key.packed, CLOUD_TIMEOUT_S, facts=facts)
        return self._found(payload, Source.CLOUD, min_fidelity)

    def disk_doubt(self, key: FeatureKey, *, is_read: bool = True) -> Unanswered | None:
        """Return an error if a disk miss for `key` is inconclusive. `was_read` is False if time ran out first."""
        if not self._store.is_unread(key.packed) and (is_read or not self._store.is_on_disk(key.packed)):
            return None
        return Unanswered(f"the disk of {self._name} {'is slow' if self._store.is_disk_open else 'is not open yet'}")

    def cloud_doubt(self, key: FeatureKey) -> Unanswered | None:
        """Return an error if a cloud miss for `key` is inconclusive, or None if it is definite."""
        # If the key is in memory, it was found but its fidelity was too low.
        if self._store.is_lacked_by_cloud(key.packed) or self._store.peek(key.packed) is not None:
            return None
        return Unanswered("the cloud did not respond", is_lasting=self._store.cloud_state != "ok")

    def _found(self, payload: Payload | None, source: Source, min_fidelity: float) -> FoundFeatures | None:
        """Wrap `payload` as a result, or return None if it is missing or below `min_fidelity`."""
        if payload is None or payload.fidelity < min_fidelity:
            return None
        return FoundFeatures(payload, source, self._name)
