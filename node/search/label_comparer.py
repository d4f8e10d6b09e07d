"""Finds the images whose first label records differ between this node and a member, and merges those records.

A first record is a fill, because a tombstone for every camera frame would overflow the table. Nothing would ever
replace one of two first records, and key lists do not show that they differ. A first record that is written while a
member may be cut off therefore gets a new stamp, but still no tombstone. When that member responds again, this node
compares the records with such stamps. With a member that it has never met, it compares all first records.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

from ...common.bounded_dict import BoundedDict
from ...common.tasks import gather_outcomes
from ...protocol.errors import EdgeCacheError
from ...protocol.fences import STAMPS_PER_S
from ...protocol.keys import DIGEST_BYTES, FeatureKey
from ...protocol.links import labeled_encoder
from ..discovery.membership import MEMBERS_MAX
from ..peers.peers import FETCH_TIMEOUT_S
from ..tiers.sweeps import PAUSE_S
from ..tiers.tier import in_batches

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity
    from ...protocol.payload import Payload
    from ..discovery.node_id import NodeId
    from ..peers.peer_client import PeerClient
    from ..peers.write_sync import WriteSync
    from ..tiers.tiered_store import TieredStore
    from ..validity.admission import ValidityChecker
    from .label_files import LabelFiles
    from .label_store import LabelStore

BATCH_RECORDS = 64
OVERLAP = 60 * STAMPS_PER_S  # A record may be stored a little later than it was stamped.
RETRY_S = 5.0
_NEVER = -1


class LabelComparer:
    """Compares this node's first label records with each member's, at startup and after each absence."""

    def __init__(
        self,
        *,
        store: TieredStore,
        validity: ValidityChecker,
        peers: PeerClient,
        sync: WriteSync,
        labels: LabelStore,
        files: LabelFiles | None,
        clock: Callable[[], int],
        now: Callable[[], float],
    ) -> None:
        self._store = store
        self._order, self._registry = validity.order, validity.versions.registry
        self._peers = peers
        self._sync = sync
        self._labels = labels
        self._files = files
        self._clock = clock
        self._now = now
        self._compared: BoundedDict[NodeId, int] | None = None  # Up to which stamp. None until it has been loaded.
        self._current: set[NodeId] = set()  # The members that have responded ever since their last comparison began.
        self._retry_at = 0.0
        labels.doubt_listeners.append(self._forget_silent_members)

    def poll(self) -> bool:
        """Return whether to call `run`. Call this every second, once the node has started."""
        self._forget_silent_members()
        return self._now() >= self._retry_at and bool(self._list_due())

    def _forget_silent_members(self) -> None:
        self._current &= {node for node in self._peers.peer_ids() if self._peers.is_healthy(node)}

    def _list_due(self) -> list[NodeId]:
        return [node for node in self._peers.peer_ids() if node not in self._current and self._peers.is_healthy(node)]

    async def run(self) -> None:
        """Compare with the members that are due, one at a time."""
        compared = await self._load()
        has_changed = False
        for node in self._list_due():
            self._current.add(node)
            started = self._clock()
            # A clock that has gone back would otherwise give new records the stamps of compared ones.
            count = await self._compare_with(node, min(compared.get(node, _NEVER), started - OVERLAP))
            if count is None:
                self._current.discard(node)
                self._retry_at = self._now() + RETRY_S
            elif count or node not in compared or compared[node] > started:
                compared[node] = started - OVERLAP
                has_changed = True
        if has_changed and self._files is not None:
            await self._files.write_compared(dict(compared))

    async def _load(self) -> BoundedDict[NodeId, int]:
        if self._compared is None:
            saved = None if self._files is None else await self._files.read_compared()
            self._compared = BoundedDict(MEMBERS_MAX)
            for node, stamp in (saved or {}).items():
                self._compared[node] = stamp
        return self._compared

    async def _compare_with(self, node: NodeId, above: int) -> int | None:
        """Compare the first records with a stamp `above` the given one. Return their number, or None on a failure."""
        encoders = {}
        for each in self._registry.known():
            if self._store.count_of(each.digest) and (labeled := self._registry.get(labeled_encoder(each) or b"")):
                encoders[each.digest] = labeled
        count = 0
        for keys in self._scan(encoders, above):
            if keys and not count and not await self._sync.sync_with(node):  # It may have deleted these images.
                return None
            for start in range(0, len(keys), BATCH_RECORDS):
                started = self._now()
                if not await self._compare_batch(node, keys[start : start + BATCH_RECORDS], encoders):
                    return None
                await asyncio.sleep(self._now() - started)  # Requests get half of the link's time.
            count += len(keys)
            await asyncio.sleep(PAUSE_S if keys else 0)
        return count

    def _scan(self, encoders: dict[bytes, EncoderIdentity], above: int) -> Iterator[list[bytes]]:
        if not encoders:
            return
        store = self._store

        def is_selected(key: bytes) -> bool:
            version = store.entry_version_of(key) if key[DIGEST_BYTES:] in encoders else None
            if version is None or version.stamp <= above:
                return False
            return not version.stamp or version.stamp != self._order.tombstones.get(key)

        for keys in in_batches(store.memory.keys()):
            yield [key for key in keys if is_selected(key) and not store.is_on_disk(key)]
        if store.disk is not None:
            for keys in store.disk.tier.scan(encoders, None if above < 0 else lambda stamps, _: stamps > above):
                yield list(filter(is_selected, keys))

    async def _compare_batch(self, node: NodeId, keys: list[bytes], encoders: dict[bytes, EncoderIdentity]) -> bool:
        found: dict[bytes, Payload | None] = {}
        await self._peers.get_many(node, keys, FETCH_TIMEOUT_S, found, is_scan=True)
        merges = []
        for key, theirs in found.items():
            features = FeatureKey(key[:DIGEST_BYTES], encoders[key[DIGEST_BYTES:]])
            # A record's stamp may outrank a delete that this node had missed. Merging it with itself then empties it.
            if theirs is None and not self._labels.last_delete(features):
                continue
            if (mine := await self._store.read(key)) is None:
                continue
            if self._labels.needs_merge(features, mine, theirs or mine):
                merges.append((features, theirs or mine))
        outcomes = await gather_outcomes([self._labels.merge(*each) for each in merges], EdgeCacheError)
        return len(found) == len(set(keys)) and all(outcome is True for outcome in outcomes)
