"""Reports a node's entries, bytes, hits and time saved by encoder, without the bookkeeping entries.

Entries are counted when someone asks, so puts and evictions do no extra work. The count proceeds in short steps,
between which the node serves requests. A small store is counted for each report, and a large one's count is reused.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache
from itertools import compress
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from ...common.tasks import spawn
from ...protocol import payload as payloads
from ...protocol.bookkeeping import holds_only_features, is_bookkeeping
from ...protocol.errors import CorruptPayload
from ...protocol.links import is_pseudo_encoder
from ...protocol.monitoring import ENCODER_ROWS_MAX, Contents, EncoderFigures, EncoderReport
from ..tiers.tier import EntrySizes, group_by_encoder
from .census import Census

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity
    from ...protocol.payload import Payload
    from ..tiers.tiered_store import TieredStore
    from ..validity.versions.registry import EncoderRegistry
    from .savings import SavingsMeter

MEMORY_STEP_KEYS = 512  # A step takes about a millisecond.
SMALL_ENTRIES_MAX = 2048
WAIT_S = 0.5  # Half of the time that a member waits for a report.
CPU_SHARE = 0.01  # A count is reused for long enough to keep counting below this share of a core.
RECORD_BYTES_MAX = 16 * 1024  # A larger entry counts as a result without being read. An origin takes up to 9 KiB.
READS_PER_SIZE = 3  # Two results outvote a record that happens to have their size.


class EncoderReporter:
    """Combines a census of the store with the hits that `savings` has recorded, and the frames in `reuse`."""

    def __init__(
        self,
        store: TieredStore,
        registry: EncoderRegistry,
        savings: SavingsMeter,
        now: Callable[[], float],
        reuse: SavingsMeter,
    ) -> None:
        self._reuse = reuse
        self._store = store
        self._registry = registry
        self._savings = savings
        self._now = now
        self._contents: dict[str, Contents] | None = None
        self._counted_at = self._expires_at = now()
        self._counting: asyncio.Task[None] | None = None

    async def report(self) -> EncoderReport:
        """Return the figures. If counting takes longer than `WAIT_S`, they have the previous count, if there is one."""
        await self._refresh()
        contents = self._contents or {}
        hits, saved_s, unpriced = defaultdict[str, float](float), defaultdict[str, float](float), Counter[str]()
        self._savings.settle()
        for digest, total in self._savings.totals.items():
            if (name := self._registry.public_name(total.encoder or self._registry.get(digest))) is not None:
                hits[name] += total.hits
                saved_s[name] += total.saved_s
                unpriced[name] += total.hits > 0 and not total.is_priced
        frames, reused_s = defaultdict[str, float](float), defaultdict[str, float](float)
        self._reuse.settle()
        for digest, total in self._reuse.totals.items():
            if (name := self._name_of(digest)) is not None:
                frames[name] += total.hits
                reused_s[name] += total.saved_s
        running = filter(None, map(self._registry.public_name, self._registry.local))
        rows = [
            EncoderFigures(
                name,
                contents.get(name, Contents()),
                round(hits[name]),
                None if unpriced[name] and not saved_s[name] else saved_s[name],
                round(frames[name]),
                reused_s[name],
            )
            for name in sorted([*dict.fromkeys([*contents, *running, *hits, *frames])][:ENCODER_ROWS_MAX])
        ]
        return EncoderReport(rows, None if self._contents is None else int(self._now() - self._counted_at))

    async def close(self) -> None:
        if self._counting is not None:
            self._counting.cancel()
            await asyncio.wait([self._counting])

    @property
    def _is_small(self) -> bool:
        disk = self._store.disk
        return len(self._store.memory) + (0 if disk is None else len(disk.tier)) <= SMALL_ENTRIES_MAX

    async def _refresh(self) -> None:
        if self._counting is None or self._counting.done():
            if not self._is_small and self._now() < self._expires_at:
                return
            self._counting = spawn(self._count())
        await asyncio.wait([self._counting], timeout=WAIT_S)

    async def _count(self) -> None:
        census, started_at, busy_s = Census(cache(self._name_of)), self._now(), 0.0
        resumed = time.thread_time()
        bookkeeping = _BookkeepingFilter(self._store)
        for entries, in_memory, is_copy in _scan_entries(self._store):
            if self._mixes_bookkeeping(entries.encoder):
                census.add(await bookkeeping.select_results(entries), in_memory=in_memory, is_copy=is_copy)
            else:
                census.add(entries, in_memory=in_memory, is_copy=is_copy)
            busy_s += time.thread_time() - resumed
            await asyncio.sleep(0)
            resumed = time.thread_time()
        self._contents, self._counted_at = census.result(), started_at
        self._expires_at = started_at if self._is_small else started_at + busy_s / CPU_SHARE

    def _name_of(self, encoder: bytes) -> str | None:
        return self._registry.public_name(self._identify(encoder))

    def _mixes_bookkeeping(self, encoder: bytes) -> bool:
        identity = self._identify(encoder)
        return identity is not None and not is_pseudo_encoder(identity) and not holds_only_features(identity)

    def _identify(self, encoder: bytes) -> EncoderIdentity | None:
        return self._registry.get(encoder) or self._store.memory.identities.get(encoder)


class _Batch(NamedTuple):
    entries: EntrySizes
    in_memory: bool
    is_copy: bool = False


def _scan_entries(store: TieredStore) -> Iterator[_Batch]:
    """Yield the entries of `store` in short steps. Those that change meanwhile may be missed."""
    disk = None if store.disk is None else store.disk.tier
    for entries in () if disk is None else disk.scan_sizes():
        yield _Batch(entries, in_memory=False)
    snapshot = store.memory.key_array()
    for at in range(0, len(snapshot), MEMORY_STEP_KEYS):
        keys = snapshot[at : at + MEMORY_STEP_KEYS].tolist()
        snapshot[at : at + MEMORY_STEP_KEYS] = None  # Releasing a million keys at once would be a pause of its own.
        sizes = [0 if payload is None else payload.nbytes for payload in store.peek_many(keys)]
        on_disk = [False] * len(keys) if disk is None else disk.contains_many(keys)
        for is_copy in set(on_disk):
            selected = [each == is_copy for each in on_disk]
            for entries in group_by_encoder([*compress(keys, selected)], [*compress(sizes, selected)]):
                yield _Batch(entries, in_memory=True, is_copy=is_copy)


class _BookkeepingFilter:
    """Finds the bookkeeping among the entries of an encoder that also stores results.

    The disk's index has only sizes, and reading every entry could take hours. Records of one kind share a size that
    results rarely have, so a few entries of each size decide for the rest.
    """

    def __init__(self, store: TieredStore) -> None:
        self._store = store
        self._verdicts: defaultdict[tuple[bytes, int], list[bool]] = defaultdict(list)  # By encoder and size.

    async def select_results(self, entries: EntrySizes) -> EntrySizes:
        is_result = np.ones(len(entries.sizes), bool)
        for size in np.unique(entries.sizes[entries.sizes <= RECORD_BYTES_MAX]).tolist():
            rows = np.flatnonzero(entries.sizes == size)
            verdicts = self._verdicts[entries.encoder, size]
            if unread := READS_PER_SIZE - len(verdicts):
                keys = [entries.digests[row].tobytes() + entries.encoder for row in rows[:unread]]
                verdicts += map(is_bookkeeping, await self._read(keys))
            is_result[rows] = verdicts.count(True) <= verdicts.count(False)
            await asyncio.sleep(0)
        return EntrySizes(entries.encoder, entries.digests[is_result], entries.sizes[is_result])

    async def _read(self, keys: list[bytes]) -> list[Payload]:
        found = []
        for key, data in zip(keys, await self._store.read_many(keys), strict=False):
            with suppress(CorruptPayload):
                if data:
                    found.append(payloads.parse(data, key))
        return found
