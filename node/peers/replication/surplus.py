"""Makes room for background copies by dropping entries that this node merely caches for other members."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from itertools import chain, islice
from typing import TYPE_CHECKING

from ...tiers.tier import SCAN_KEYS, Role

if TYPE_CHECKING:
    from ...discovery.node_id import NodeId
    from ...tiers.tiered_store import TieredStore
    from .placement import Placement

EXAMINED_KEYS_MAX = 32 * SCAN_KEYS  # Per request, so that its sender does not time out.


class SurplusEvictor:
    """Evicts cold spare copies."""

    def __init__(self, store: TieredStore, placement: Placement) -> None:
        self._store = store
        self._placement = placement
        self._candidates: Iterator[bytes] = iter(())  # Each request continues where the last one stopped.

    async def evict(self, wanted_bytes: int, leaving: NodeId | None) -> None:
        """Try to free `wanted_bytes`. The copies of a member that is `leaving` do not count."""
        store, is_restarted = self._store, False
        for _ in range(EXAMINED_KEYS_MAX // SCAN_KEYS):
            if not (keys := list(islice(self._candidates, SCAN_KEYS))):
                if is_restarted:
                    return
                self._candidates, is_restarted = self._list_candidates(), True
            for key in keys:
                if self._placement.role_of(key, leaving) is Role.SPARE:
                    wanted_bytes -= store.size_of(key)
                    store.evict(key)
                    if wanted_bytes <= 0:
                        return
            await asyncio.sleep(0)

    def _list_candidates(self) -> Iterator[bytes]:
        """Iterate over the entries that are only on disk or, if memory holds them all, over its colder half."""
        store = self._store
        if store.disk is not None and store.keeps_all_on_disk:
            return (key for key in chain.from_iterable(store.disk.tier.scan()) if key not in store.memory)
        ranked = store.memory.ranked_keys()
        return reversed(ranked[len(ranked) // 2 :])
