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


# How long an image that this node cannot encode waits after a start for this node's disk, which may have its features.
OPENING_S = 5.0


class Here:
    """Looks in memory, on disk and in the cloud; None for features that are missing, or coarser than `min_fidelity`.

    A miss may not be final: a disk that has not opened yet, or a cloud that does not answer, may have the features.
    Call `disk_doubt` and `cloud_doubt` right after looking.
    """

    def __init__(self, store: Tiers, name: str) -> None:
        self._store = store
        self._name = name

    def in_memory(self, key: FeatureKey, min_fidelity: float) -> FoundFeatures | None:
        """The features of `key` from memory."""
        return self._found(self._store.get(key.packed), Source.MEMORY, min_fidelity)

    async def on_disk(self, key: FeatureKey, min_fidelity: float, facts: Facts) -> FoundFeatures | None:
        """The features of `key` from disk."""
        packed = key.packed
        if self._store.peek(packed) is not None:  # too coarse, or it has come since, from a prefetch for example
            return self.in_memory(key, min_fidelity)
        if not self._store.is_on_disk(packed):
            return None
        return self._found(await self._store.get_from_disk(packed, facts=facts), Source.DISK, min_fidelity)

    async def sooner_on_disk(
        self, making: Coroutine[Any, Any, FoundFeatures], key: FeatureKey, min_fidelity: float, facts: Facts
    ) -> FoundFeatures:
        """The result of `making`, unless the disk opens sooner, or that fails, and the features are there."""
        if self._store.is_disk_open:
            return await making
        made = asyncio.ensure_future(making)
        opened = asyncio.ensure_future(self._store.disk_opened(OPENING_S))
        try:
            await asyncio.wait({made, opened}, return_when=asyncio.FIRST_COMPLETED)
            if made.done() and made.exception() is None:
                return made.result()
            if await opened and (found := await self.on_disk(key, min_fidelity, facts)) is not None:
                return found
            return await made
        finally:
            made.cancel()
            opened.cancel()

    async def in_cloud(self, key: FeatureKey, min_fidelity: float, facts: Facts) -> FoundFeatures | None:
        """The features of `key` from the cloud."""
        payload = await self._store.get_from_cloud(key.packed, CLOUD_TIMEOUT_S, facts=facts)
        return self._found(payload, Source.CLOUD, min_fidelity)

    def disk_doubt(self, key: FeatureKey, *, is_read: bool = True) -> Unanswered | None:
        """Why the disk may have `key` although it was not found there; `is_read`: there was time to look."""
        if not self._store.is_unread(key.packed) and (is_read or not self._store.is_on_disk(key.packed)):
            return None
        return Unanswered(f"the disk of {self._name} {'is slow' if self._store.is_disk_open else 'is not open yet'}")

    def cloud_doubt(self, key: FeatureKey) -> Unanswered | None:
        """Why the cloud may have `key` although it was not found there."""
        if self._store.is_lacked_by_cloud(key.packed) or self._store.peek(key.packed) is not None:  # it was too coarse
            return None
        return Unanswered("the cloud does not answer", is_lasting=self._store.cloud_state != "ok")

    def _found(self, payload: Payload | None, source: Source, min_fidelity: float) -> FoundFeatures | None:
        if payload is None or payload.fidelity < min_fidelity:
            return None
        return FoundFeatures(payload, source, self._name)
