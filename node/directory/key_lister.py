"""Lists the stored keys in the journal after startup, and again once an overflowed list would fit."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from itertools import chain, islice
from typing import TYPE_CHECKING

from ...common.tasks import Job
from ...protocol import messages
from ..tiers.sweeps import PAUSE_S

if TYPE_CHECKING:
    from ..tiers.tiered_store import TieredStore
    from .journal import Journal

RECHECK_S = 60.0
HIDDEN_POLL_S = 1.0
SLICE_KEYS = 512


async def list_keys_forever(journal: Journal, store: TieredStore, has_hidden_entries: Callable[[], bool]) -> None:
    """Keep `journal` complete whenever the contents of `store` fit in it and none of them is hidden."""
    if store.disk_gate.tier is not None or has_hidden_entries():
        journal.begin_listing()
        await store.disk_gate.wait_until_readable(None)
        while has_hidden_entries() or store.disk_gate.is_withholding:  # noqa: ASYNC110
            await asyncio.sleep(HIDDEN_POLL_S)
        await _list_keys(journal, store)
    job = Job("Listing keys")
    while True:
        async with job:
            await asyncio.sleep(RECHECK_S)
            entries = max(len(store.memory), len(store.disk.tier) if store.disk is not None else 0)
            if journal.has_overflowed and entries < messages.HOLDINGS_MAX // 2:
                await _list_keys(journal, store)


async def _list_keys(journal: Journal, store: TieredStore) -> None:
    journal.begin_listing()
    await store.disk_gate.wait_until_readable(None)
    keys = chain.from_iterable(store.scan_keys())
    while not journal.has_overflowed and (batch := list(islice(keys, SLICE_KEYS))):
        journal.list_keys(batch)
        await asyncio.sleep(PAUSE_S)
    journal.finish_listing()
