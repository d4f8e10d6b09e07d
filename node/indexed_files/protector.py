"""Starts and ends the protection of indexed files."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from itertools import islice
from typing import TYPE_CHECKING

from ...protocol.keys import PACKED_KEY_BYTES
from ...protocol.label_records import packed_record_key
from ...protocol.messages import Purpose
from ..peers.replication.replicator import PUT_TIMEOUT_S
from ..tiers.sweeps import PAUSE_S
from ..tiers.tier import SCAN_KEYS, Role
from .locator import Labeling

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from ..discovery.node_id import NodeId
    from ..ordering.stamp_table import Tombstone
    from ..ordering.write_order import WriteOrder
    from ..peers.peer_selector import PeerSelector
    from ..peers.replication.placement import Placement
    from ..tiers.tiered_store import TieredStore
    from .locator import FileLocator
    from .retention import RetentionRules

DOUBTS_MAX = 65_536  # Further entries stay protected until the next scan doubts them again.


class FileProtector:
    """Tells the holders of a new file to protect it, and checks the protections on this node that may have ended."""

    def __init__(
        self,
        store: TieredStore,
        rules: RetentionRules,
        locator: FileLocator,
        selector: PeerSelector,
        placement: Placement,
        order: WriteOrder,
    ) -> None:
        self.ignored_doubts = 0
        """The number of doubts for which there was no room."""
        self._store = store
        self._rules = rules
        self._locator = locator
        self._selector = selector
        self._placement = placement
        self._order = order
        self._doubts: dict[bytes, None] = {}  # The keys of features whose label record must be read.
        if store.disk is not None:
            order.record_listeners.append(lambda tombstones, link: self._on_writes(tombstones))

    # Starting

    async def protect(self, keys: Sequence[bytes]) -> set[bytes]:
        """Protect the features of `keys`, which have just got a file label, on every available member that has them.

        Their marks would arrive too late for a file that is indexed again. It looks like the miss of a loop, so a disk
        evicts it at its next write. Replicas that lack the features therefore also get this node's copy.

        Returns the keys that neither this node nor any responding member has.
        """
        batches: dict[NodeId, list[bytes]] = defaultdict(list)
        for key in keys:
            self._store.files.protect(key, is_new=True)
            for node in filter(self._selector.is_available, self._selector.possible_holders(key)):
                batches[node].append(key)
        missing = {key for key in keys if key not in self._store}
        held = await asyncio.gather(*(self._protect_on(node, batch) for node, batch in batches.items()))
        # This node's copy must not count as spare while it may be the only protected one:
        #   1. The link to a replica is slow, so that replica has the features but has yet to hear of their label.
        #   2. This node evicts its copy, because the replica lists the key.
        #   3. The replica evicts the features like any frame.
        # See `test_new_file_stays_on_its_node_while_no_replica_has_confirmed_its_protection`.
        confirmed: set[bytes] = set()
        for node, protected in zip(batches, held, strict=True):  # A substitute's copy becomes spare just as this one.
            confirmed.update(key for key in protected if node in self._selector.replicas_of(key))
        for key in set(keys).difference(confirmed):
            self._placement.pin(key)
            if key not in self._store:  # It may have been evicted during the wait.
                missing.add(key)
        return missing.difference(*held)

    async def _protect_on(self, node: NodeId, keys: list[bytes]) -> Collection[bytes]:
        """Protect `keys` on `node`, send it the replicas that it lacks, and return the keys that it already had."""
        selector = self._selector
        held = await selector.has(node, keys, PUT_TIMEOUT_S, protects=True)
        if held is None:
            return ()
        for key in keys:
            if key in held or node not in selector.replicas_of(key):
                continue
            if (payload := await self._store.read(key)) is not None:
                response = await selector.put_many(
                    node, [payload], 0.0, PUT_TIMEOUT_S, purpose=Purpose.REBALANCING, is_indexed=True
                )
                if response is None or response.is_full:
                    break
        return held

    async def review_disk(self) -> None:
        """Protect the file labels that an earlier release wrote, or that a crash kept from being saved as such."""
        if (disk := self._store.disk) is None:
            return
        is_complete = True
        for keys in disk.tier.scan_unreviewed():
            for key in filter(self._rules.labeled_key, keys):
                if (entry := await self._store.read(key)) is None:
                    is_complete &= key not in disk.tier
                elif self._rules.is_file_label(entry) and disk.tier.entry_version_of(key) == entry.entry_version:
                    self._store.files.protect(key)
            await asyncio.sleep(PAUSE_S)
        if is_complete:
            disk.tier.finish_review()

    def check_features(self, keys: Sequence[bytes]) -> None:
        """Protect the `keys` that have a file label, and queue protected keys without one for verification.

        A spare copy is evicted first anyway, and would only make the library look larger than it is.
        """
        is_conclusive = self._locator.is_conclusive
        for key in keys:
            is_marked = self._rules.has_file_label(key)
            if is_marked and self._store.role_of(key) is Role.SPARE:
                self._store.files.unprotect(key)
            elif is_marked and key in self._store:
                self._store.files.protect(key)
            elif not is_marked and is_conclusive and self._store.files.is_protected(key):
                self._doubt(key)

    # Ending

    @property
    def has_doubts(self) -> bool:
        return bool(self._doubts)

    def _on_writes(self, tombstones: Sequence[Tombstone]) -> None:
        """Doubt the files whose label or features were written. Every release tells all members of such a write."""
        store = self._store
        assert store.disk is not None
        is_loaded = store.disk_gate.is_readable
        if is_loaded and not store.disk.tier.protected_bytes:
            return
        for name, _, _ in tombstones:
            if len(name) == PACKED_KEY_BYTES:
                key = self._rules.labeled_key(name) or name
                if not is_loaded or self._is_partly_protected(key):
                    self._doubt(key)

    def _is_partly_protected(self, key: bytes) -> bool:
        return self._store.files.is_protected(key) or self._store.files.is_protected(packed_record_key(key))

    def _doubt(self, key: bytes) -> None:
        if len(self._doubts) < DOUBTS_MAX:
            self._doubts[key] = None
        else:
            self.ignored_doubts += 1

    async def resolve_doubts(self) -> bool:
        """End the protections whose label record names no file. Return False if some doubts got no answer."""
        remaining = len(self._doubts)
        is_complete = True
        while remaining > 0:
            batch = list(islice(self._doubts, min(remaining, SCAN_KEYS)))
            remaining -= len(batch)
            for key in batch:
                del self._doubts[key]
            stamps = {key: self._record_stamp(key) for key in batch if self._is_partly_protected(key)}
            answers = await self._locator.read_labels(stamps)
            for key, stamp in stamps.items():
                if key not in answers or self._record_stamp(key) != stamp:
                    self._doubt(key)
                    is_complete = False
                # A record that is gone without any write was lost. The eviction of its file must still be reported.
                elif answers[key] is Labeling.NO_FILE or (answers[key] is Labeling.NO_RECORD and stamp):
                    self._store.files.unprotect(key)
                    self._store.files.unprotect(packed_record_key(key))
            await asyncio.sleep(PAUSE_S)
        return is_complete

    def _record_stamp(self, key: bytes) -> int:
        return self._order.tombstones.get(packed_record_key(key))
