"""Reconciles the memory and disk tiers at startup and shutdown."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from itertools import islice

from ...compat import aio
from ...protocol.errors import CorruptPayload
from ...protocol.payload import Payload, parse
from .tier import in_batches
from .tiered_store import QUEUED_BYTES_MAX, TieredStore

# At startup, this many entries of an encoder are read in search of one that may be served.
SAMPLES_MAX = 256
# Demotion at shutdown takes several rounds, because each round may evict other hot entries from disk.
DEMOTE_ROUNDS_MAX = 4


async def sample_per_encoder(store: TieredStore) -> AsyncIterator[Payload]:
    """Yield one payload per encoder on disk. After a restart, these may be the only record of an encoder."""
    for encoder in store.disk.tier.encoder_digests() if store.disk is not None else ():
        if (payload := await _sample(store, encoder)) is not None:
            yield payload


async def _sample(store: TieredStore, encoder: bytes) -> Payload | None:
    """Return a payload of an encoder on disk. After `SAMPLES_MAX` invalid ones, settle for any that is intact."""
    assert store.disk is not None
    keys = (key for keys in store.disk.tier.scan([encoder]) for key in keys if key.endswith(encoder))
    for key in islice(keys, SAMPLES_MAX):
        if (payload := await store.read(key)) is not None:
            return payload
    for key in keys:
        with contextlib.suppress(CorruptPayload):
            return parse(await store.read_record(key) or b"", key)
    return None


async def write_back(store: TieredStore) -> None:
    """Write the entries that arrived while the disk was loading, replacing any older values on it."""
    assert store.disk is not None
    for keys in in_batches(store.memory.keys()):
        for payload in filter(None, map(store.memory.peek, keys)):
            if (
                entry_version := store.disk.tier.entry_version_of(payload.key.packed)
            ) is not None and entry_version < payload.entry_version:
                store.disk.invalidate_reads(payload.key.packed)
                store.disk.tier.remove(payload.key.packed)
            store.demote(payload)
            await store.wait_for_disk()
        await asyncio.sleep(0)


async def demote_all(store: TieredStore, timeout_s: float) -> None:
    """Write memory-only entries to disk at shutdown, giving up silently after `timeout_s`.

    Hot entries are rarely evicted, so they are rarely demoted. With a `Doorkeeper`, only accessed entries are
    queued, and the call does not wait for them.
    """
    if store.disk is None:
        return
    store.report_accesses()  # Otherwise these writes would evict hot entries from disk.
    if store.doorkeeper is not None:
        while store.has_unreported_accesses:
            store.report_accesses()
        return
    with contextlib.suppress(TimeoutError):
        async with aio.timeout(timeout_s):
            # Repeat, because each write may evict the disk copy of another entry in memory. The disk's policy
            # favors entries that return soon after eviction.
            for _ in range(DEMOTE_ROUNDS_MAX):
                memory_only = [cached for cached in store.memory if cached.key.packed not in store.disk.tier]
                for payload in memory_only:
                    store.demote(payload)
                    store.disk.tier.touch(payload.key.packed)  # The memory policy considered it worth keeping.
                    if store.disk.tier.queued_bytes > QUEUED_BYTES_MAX // 8:
                        await store.disk.tier.flush()
                if not memory_only:
                    break
                await store.disk.tier.flush()
