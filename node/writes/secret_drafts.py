"""Keeps the new secret of a cached function from replacing one that exists.

A cached function encrypts its results for an image with a random *secret* (`integrations/plain_functions/sealing.py`),
which is stored as a fill. Other fills of a key are interchangeable, but replacing a secret makes those results
unreadable:

1. A client looks up a secret, but a peer or the cloud is slower than its function.
2. The client gives up and draws a new secret.
3. That fill replaces the old secret on the replicas, and every device loses its results for the image.

`test_secret_drawn_after_an_unanswered_lookup_does_not_replace_the_old_one` plays this. A new secret is therefore a
*draft*, which only this node's clients see, until the node has looked for an older one without a latency budget.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, NamedTuple

from ...common.tasks import TaskSet
from ...protocol.bookkeeping import read_record_kind
from ...protocol.function_encoders import SECRET_NOTE
from ..peers.inconclusive import InconclusiveBatch
from ..peers.peers import NO_WAIT_S
from .batches import Batch, PutEntry, PutResult

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from ...protocol.keys import FeatureKey
    from ...protocol.payload import EntryVersion, Payload
    from ..peers.peer_selector import PeerSelector
    from ..tiers.tiered_store import TieredStore
    from ..validity.admission import ValidityChecker
    from .fill_writer import FillWriter

DRAFTS_MAX = 8192  # Further secrets are dropped, so their results miss.
# Secrets are small, so larger entries need not be inspected.
SECRET_BYTES_MAX = 4096
# Within this time, a silent member is declared dead and a silent cloud is declared down.
SEARCH_TIMEOUT_S = 30.0
DRAIN_TIMEOUT_S = 1.0


class _Draft(NamedTuple):
    entry: PutEntry
    payload: Payload
    since: int


class SecretDrafts:
    """Holds new secrets while it searches the disk, the peers and the cloud, and stores those that replace none."""

    def __init__(
        self,
        *,
        store: TieredStore,
        selector: PeerSelector,
        fill_writer: FillWriter,
        validity: ValidityChecker,
        is_certain_miss: Callable[[bytes], bool],
        fetch: Callable[[Sequence[FeatureKey]], Awaitable[None]],
        now: Callable[[], float],
    ) -> None:
        """`fetch` copies entries into `store`, and raises `InconclusiveBatch` for the unanswered ones."""
        self._store = store
        self._selector = selector
        self._fill_writer = fill_writer
        self._validity = validity
        self._is_certain_miss = is_certain_miss
        self._fetch = fetch
        self._now = now
        self._drafts: dict[bytes, _Draft] = {}
        self._searches: TaskSet[None] = TaskSet()

    def may_replace_secret(self, fill: PutEntry) -> bool:
        """Return whether `fill` is a new secret for an image that may have one."""
        if fill.is_replica or fill.payload.nbytes > SECRET_BYTES_MAX:
            return False
        if read_record_kind(fill.key.encoder, fill.payload) != SECRET_NOTE:
            return False
        return not self._is_certain_miss(fill.key.packed)

    def get(self, key: FeatureKey) -> Payload | None:
        """Return the draft of `key`, unless it has been deleted or another secret has arrived."""
        draft = self._drafts.get(key.packed)
        if draft is None or key.packed in self._store or not self._validity.may_serve(draft.payload):
            return None
        return draft.payload

    async def add(self, fills: Sequence[tuple[PutEntry, EntryVersion]], batch: Batch) -> dict[bytes, PutResult]:
        """Accept admitted secrets as drafts. Like other fills, they wait only briefly for their replicas."""
        results = {}
        added = []
        for entry, version in fills:
            key = entry.key.packed
            payload = entry.bind(version)
            if len(self._drafts) >= DRAFTS_MAX:
                results[key] = PutResult(0, payload, is_overtaken=True)
                continue
            results[key] = PutResult(1, payload)
            if self.get(entry.key) is None:
                # The original entry is a view that would keep its whole request in memory.
                copy = PutEntry(entry.key, payload, is_fill=True)
                self._drafts[key] = _Draft(copy, payload, self._validity.order.clock)
                added.append(self._drafts[key])
        if added:
            search = self._searches.start(self._resolve(added, batch))
            if not all(entry.replicates_later for entry, _ in fills):
                await asyncio.wait([search], timeout=NO_WAIT_S)
        return results

    async def drain(self) -> None:
        """Give the searches a moment to finish before the node leaves."""
        if self._searches:
            await asyncio.wait(tuple(self._searches), timeout=DRAIN_TIMEOUT_S)

    async def close(self) -> None:
        """Drop all drafts."""
        await self._searches.close()

    async def _resolve(self, drafts: Sequence[_Draft], batch: Batch) -> None:
        try:
            await self._search([draft.entry.key for draft in drafts])
            fills = [(draft.entry, draft.payload.entry_version) for draft in drafts if self._may_store(draft)]
            if fills:
                await self._fill_writer.store(fills, batch, no_wait=True)
        finally:
            for draft in drafts:
                if self._drafts.get(draft.entry.key.packed) is draft:
                    del self._drafts[draft.entry.key.packed]

    async def _search(self, keys: Sequence[FeatureKey]) -> None:
        """Fetch `keys` until every possible holder has answered or is out of service."""
        until = self._now() + SEARCH_TIMEOUT_S
        while self._now() < until:
            try:
                return await self._fetch(keys)
            except InconclusiveBatch as error:
                if error.is_persistent:
                    return
                keys = error.inconclusive

    def _may_store(self, draft: _Draft) -> bool:
        """Return whether a draft is still valid after the search, and no other secret is known to exist for its key."""
        key = draft.entry.key.packed
        if not self._fill_writer.admits(draft.entry, draft.since):
            return False
        if (held := self._store.peek(key)) is not None:
            return read_record_kind(held.key.encoder, held) != SECRET_NOTE
        listed_by = set(self._selector.peers.reported_holders(key))
        return key not in self._store and listed_by.isdisjoint(self._selector.possible_holders(key))
