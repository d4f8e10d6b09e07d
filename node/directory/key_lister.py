"""Lists the stored keys in the journal after startup, and again once an overflowed list would fit."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from ...protocol import messages
from ..tiers.sweeps import PAUSE_S

if TYPE_CHECKING:
    from ..tiers.tiered_store import TieredStore
    from .journal import Journal

RECHECK_S = 60.0


async def list_keys_forever(journal: Journal, store: TieredStore) -> None:
    """Keep `journal` complete whenever the contents of `store` fit in it."""
    if store.disk is not None:
        await _list_keys(journal, store)
    while True:
        await asyncio.sleep(RECHECK_S)
        entries = max(len(store.memory), len(store.disk.tier) if store.disk is not None else 0)
        if journal.has_overflowed and entries < messages.HOLDINGS_MAX // 2:
            await _list_keys(journal, store)


async def _list_keys(journal: Journal, store: TieredStore) -> None:
    journal.begin_listing()
    await store.wait_disk_readable(None)
    for keys in store.scan_keys():
        for key in keys:
            journal.mark_dirty(key)
        if journal.has_overflowed:
            break
        await asyncio.sleep(PAUSE_S)
    journal.finish_listing()
