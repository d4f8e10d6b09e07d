"""Stores exported entries, without undoing anything that has happened to their keys in this cluster.

An imported entry is a late replica. It is stored only if no write has replaced it, whichever members are away. It
leaves no tombstone, so it also loses to a delete or put that this node has yet to learn of. One tombstone per encoder
tells the members that such entries may be puts, which no model must replace (`FillGate.may_be_put`).

A scan may have encoded and labeled the image again before the import. Its labels are then merged with the exported
ones, and the model's output gives way to an exported put. Those leave tombstones, since every copy must change.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ....protocol.fences import STAMPS_PER_S
from ....protocol.keys import DIGEST_BYTES, format_digest
from ....protocol.label_records import pack_pruned_record, pack_record, record_key, unpack_record
from ....protocol.listing import ImportResult, is_put_lost
from ....protocol.messages import UNSAVED
from ....protocol.payload import ORDERED_STAMP_MIN
from ...listing.cluster_lister import MEMBER_TIMEOUT_S
from ...lookup.results import LookupScope
from ...ordering.stamps import UNKNOWN_WRITER, StampVector
from ...peers.inconclusive import InconclusiveMiss
from ...search.label_store import ExportedLabels
from ...writes.batches import PutEntry, PutResult

if TYPE_CHECKING:
    from ....protocol.fences import Fence
    from ....protocol.keys import FeatureKey
    from ....protocol.payload import Payload
    from ...discovery.node_id import NodeId
    from ...indexed_files.protector import FileProtector
    from ...lookup.lookup import Lookup
    from ...lookup.presence import PresenceCheck
    from ...peers.peer_client import PeerClient
    from ...peers.peer_selector import PeerSelector
    from ...search.label_store import LabelStore
    from ...tiers.tiered_store import TieredStore
    from ...validity.admission import ValidityChecker
    from ...validity.persistent_state import PersistentState
    from ...writes.coordinator import WriteCoordinator
    from ...writes.local_writer import LocalWriter


@dataclass(slots=True)
class _Batch:
    """One request, and what has become of it so far. Entries are identified by their digests."""

    features: dict[bytes, Payload]
    records: dict[bytes, Payload]
    exported: int
    overwrite: bool
    fence: Fence | None
    present: set[bytes]
    """The packed keys that the cluster held before."""
    discards: Mapping[bytes, int]
    result: ImportResult = field(default_factory=ImportResult)
    held: dict[bytes, bool] = field(default_factory=dict)
    """Whether each entry that the cluster now holds has gained features or labels through this request."""
    new: list[PutEntry] = field(default_factory=list)
    lost_puts: dict[int, list[PutEntry]] = field(default_factory=dict)
    """The exported puts that replace a model's output, by the stamp that they get."""
    live: dict[bytes, Payload] = field(default_factory=dict)
    """The cluster's features, which the label records must describe."""
    to_label: set[bytes] = field(default_factory=set)
    """The entries that get the exported record, if they have none."""
    to_merge: set[bytes] = field(default_factory=set)
    """The entries whose record lacks something of the exported one."""
    replaced: dict[FeatureKey, Payload | None] = field(default_factory=dict)
    """The records that an overwrite replaces, by their keys."""


class Importer:
    """Stores the features, puts and labels that the cluster lacks."""

    def __init__(
        self,
        store: TieredStore,
        selector: PeerSelector,
        peers: PeerClient,
        validity: ValidityChecker,
        writes: WriteCoordinator,
        writer: LocalWriter,
        persistence: PersistentState,
        protector: FileProtector,
        labels: LabelStore,
        lookup: Lookup,
        presence: PresenceCheck,
    ) -> None:
        self._store = store
        self._selector = selector
        self._peers = peers
        self._order, self._age_limit = validity.order, validity.age_limit
        self._writes = writes
        self._writer = writer
        self._persistence = persistence
        self._protector = protector
        self._labels = labels
        self._lookup = lookup
        self._presence = presence

    async def store(
        self,
        features: Sequence[Payload],
        records: Sequence[Payload],
        exported: int,
        *,
        overwrite: bool = False,
        fence: Fence | None = None,
    ) -> ImportResult:
        """Store `features` and the label `records` that belong to them. Their encoders must have been announced.

        `exported` is the source's stamp at the start of the export. With `overwrite`, the entries are ordinary puts.

        Raises `InconclusiveMiss` if a member does not deliver an entry that must be compared with the export.
        """
        storing = self._store_batch(features, records, exported, overwrite, fence)
        if overwrite:
            return await storing
        return (await asyncio.gather(self._announce_puts(features), storing))[1]

    async def _store_batch(
        self,
        features: Sequence[Payload],
        records: Sequence[Payload],
        exported: int,
        overwrite: bool,
        fence: Fence | None,
    ) -> ImportResult:
        batch = _Batch(
            features={each.key.digest: each for each in features},
            records={each.key.digest: each for each in records},
            exported=exported,
            overwrite=overwrite,
            fence=fence,
            present=set() if overwrite else await self._find_present([*features, *records]),
            discards=self._order.limits_since(StampVector(), self._age_limit.max_age_s),
        )
        self._select_absent(batch)
        await self._compare_records(batch)
        await self._compare_features(batch)
        stored, batch.replaced = await asyncio.gather(self._store_features(batch), self._fetch_replaced(batch))
        labeled = await self._store_labels(batch)
        await self._merge_labels(batch)
        await self._renew_labels([each for each in stored if each.stamp and each.key.digest not in labeled])
        result, held = batch.result, batch.held
        keys = [batch.features[digest].key.packed for digest in held]
        unsaved, _ = await asyncio.gather(self._find_unsaved(keys), self._drop_fills(stored))
        for key in unsaved:
            del held[key[:DIGEST_BYTES]]
            result.unsaved += 1
        result.stored = sum(held.values())
        result.present = len(held) - result.stored
        result.skipped = [format_digest(digest) for digest in batch.features if digest not in held]
        return result

    def _select_absent(self, batch: _Batch) -> None:
        """Note which entries the cluster holds, and which of the others it may store."""
        for digest, payload in batch.features.items():
            if self._age_limit.is_expired(created_s := self._creation_time(payload, batch.exported)):
                batch.result.expired += 1
            elif batch.overwrite:
                batch.new.append(PutEntry(payload.key, payload, created_s=created_s))
            elif payload.key.packed in batch.present:
                batch.held[digest] = False
            elif self._is_superseded(payload, batch.discards):
                batch.result.deleted += 1
            elif not self._is_verifiable(payload, batch.exported, batch.discards):
                batch.result.unverifiable += 1
            else:
                since, is_indexed = max(batch.exported, payload.stamp), _names_file(batch.records.get(digest))
                batch.new.append(_as_replica(payload, since, created_s, is_indexed=is_indexed))

    async def _compare_records(self, batch: _Batch) -> None:
        """Select the entries that need their exported labels."""
        wanted = {*batch.held, *(entry.key.digest for entry in batch.new)}
        present = []
        for digest, record in batch.records.items():
            if digest not in wanted:
                continue
            payload = batch.features[digest]
            if record.key.packed in batch.present:
                present.append(record.key)
            elif not self._is_record_superseded(record, batch.discards) and not self._is_deleted_since(payload):
                batch.to_label.add(digest)
        for key, current in (await self._fetch(present)).items():
            if self._labels.needs_exported(batch.features[key.digest].key, current, batch.records[key.digest]):
                batch.to_merge.add(key.digest)

    async def _compare_features(self, batch: _Batch) -> None:
        """Read the cached features that need labels or may stand in for a put, and select those puts."""
        unlabeled = batch.to_merge | batch.to_label
        cached = map(batch.features.__getitem__, batch.held)
        wanted = [each.key for each in cached if each.key.digest in unlabeled or self._may_be_lost(each)]
        found = await self._fetch(wanted)
        clock = self._writes.clock()
        for key, current in found.items():
            if current is None:  # It has just been evicted or deleted.
                continue
            payload = batch.features[key.digest]
            if self._is_lost(payload, current):
                del batch.held[key.digest]
                self._select_lost_put(batch, payload, max(clock, current.stamp))
            elif key.digest in batch.to_merge and not self._is_verifiable(payload, batch.exported, batch.discards):
                del batch.held[key.digest]
                batch.result.unverifiable += 1
            else:
                batch.live[key.digest] = current

    def _select_lost_put(self, batch: _Batch, payload: Payload, clock: int) -> None:
        """Date an exported put at its export, but at most just after `clock`. A new stamp would undo later writes:

        1. A key is put and exported, and then deleted while this node is cut off.
        2. This node has a model's output for the key, and imports the put.
        3. When the node reconnects, the put would beat the delete.

        See `test_restored_put_loses_to_a_write_that_its_node_has_not_seen`.
        """
        stamp = min(max(batch.exported, payload.stamp + 1), clock + 1)
        if stamp <= self._order.horizon or not self._is_verifiable(payload, batch.exported, batch.discards):
            batch.result.unverifiable += 1
            return
        entry = PutEntry(payload.key, payload, created_s=self._creation_time(payload, batch.exported))
        batch.lost_puts.setdefault(stamp, []).append(entry)

    async def _fetch(self, keys: Sequence[FeatureKey]) -> dict[FeatureKey, Payload | None]:
        """Read entries without storing them here, where they could displace the last copies of others."""
        if not keys:
            return {}
        found = await self._lookup.fetch_batch(keys, LookupScope.CLUSTER, MEMBER_TIMEOUT_S, keeps_copies=False)
        if len(found) < len(keys):
            raise InconclusiveMiss("a member did not deliver the entries that the import must compare")
        return found

    async def _fetch_replaced(self, batch: _Batch) -> dict[FeatureKey, Payload | None]:
        """Read the records that an overwrite replaces. One that is out of reach is merged once its holder is back."""
        if not batch.overwrite or not batch.records:
            return {}
        keys = [record.key for record in batch.records.values()]
        return await self._lookup.fetch_batch(keys, LookupScope.CLUSTER, MEMBER_TIMEOUT_S, keeps_copies=False)

    async def _announce_puts(self, features: Sequence[Payload]) -> None:
        """Tell the members that the encoder has puts without tombstones, so that they look for those before encoding.

        Puts that are already present count too, because an earlier release may have imported them.
        """
        for payload in features:
            if payload.is_put and not self._order.was_put(payload.key):
                await self._writes.announce_imported_puts(payload.key.encoder.digest)
                return

    async def _store_features(self, batch: _Batch) -> list[Payload]:
        outcomes = await self._put(batch.new, batch.fence)
        for stamp, entries in batch.lost_puts.items():
            outcomes += await self._writes.put_many(entries, fence=batch.fence, is_conditional=True, stamp=stamp)
        stored = []
        for outcome in outcomes:
            digest = outcome.payload.key.digest
            if outcome.is_overtaken:
                batch.result.deleted += 1
            elif not outcome.copies:
                batch.result.no_space += 1
            else:
                batch.held[digest] = True
                batch.live[digest] = outcome.payload
                batch.to_label.add(digest)
                stored.append(outcome.payload)
        return stored

    async def _drop_fills(self, stored: Sequence[Payload]) -> None:
        """Make every member drop what its model has computed for the `stored` puts while they were being imported."""
        keys = [each.key.packed for each in stored if each.is_put and not self._order.was_put(each.key)]
        if keys:
            self._writer.drop_fills(keys)
            members = filter(self._selector.is_available, self._peers.peer_ids())
            await asyncio.gather(*(self._peers.drop_fills(node, keys, MEMBER_TIMEOUT_S) for node in members))

    async def _merge_labels(self, batch: _Batch) -> None:
        digests = [digest for digest in batch.live if digest in batch.to_merge]
        merges = (self._labels.add_exported(batch.live[each], batch.records[each], batch.fence) for each in digests)
        for digest, outcome in zip(digests, await asyncio.gather(*merges), strict=True):
            if outcome is ExportedLabels.ADDED:
                batch.held[digest] = True
            elif outcome is ExportedLabels.WITHDRAWN:
                batch.result.withdrawn += 1
            elif outcome is ExportedLabels.TOO_MANY:
                del batch.held[digest]
                batch.result.too_many_labels += 1
            elif outcome is ExportedLabels.NO_SPACE:
                del batch.held[digest]
                batch.result.no_space += 1

    def _is_deleted_since(self, payload: Payload) -> bool:
        return self._labels.last_delete(payload.key) > payload.stamp

    def _may_be_lost(self, payload: Payload) -> bool:
        return payload.is_put and self._order.stamp_of(payload.key) <= payload.stamp

    def _is_lost(self, payload: Payload, current: Payload) -> bool:
        """Return whether a model's output or an older backup's put has taken the place of the exported put `payload`.

        One write has one value, so another with its stamp is a fill, even if 0.12.0 has not marked it as one.
        """
        is_fill = not current.is_put or 0 < current.stamp == payload.stamp
        is_replaceable = is_fill or self._is_restored_before(payload, current)
        return is_replaceable and self._may_be_lost(payload) and is_put_lost(payload, current)

    def _is_restored_before(self, payload: Payload, current: Payload) -> bool:
        """Return whether an import has dated `current` before `payload`. A clock that is behind dates too early."""
        tombstones, key = self._order.tombstones, payload.key.packed
        is_dated = 0 < current.stamp == tombstones.get(key) and tombstones.writer_of(key) == UNKNOWN_WRITER
        return is_dated and current.stamp < payload.stamp <= self._writes.clock()

    async def _renew_labels(self, features: Sequence[Payload]) -> None:
        """Renew the records that `features` had before this import put them."""
        records = {record_key(each.key).packed: each for each in features}
        held = await self._presence.find(records, MEMBER_TIMEOUT_S)
        await asyncio.gather(*(self._labels.renew(each) for record, each in records.items() if record in held))

    async def _put(self, entries: Sequence[PutEntry], fence: Fence | None) -> list[PutResult]:
        """Store the indexed files and then the other `entries`, because a member may have room only for the former."""
        results: list[PutResult] = []
        for is_indexed in True, False:
            if part := [entry for entry in entries if entry.is_indexed == is_indexed]:
                results += await self._writes.put_many(part, fence=fence)
        return results

    async def _store_labels(self, batch: _Batch) -> set[bytes]:
        """Store the records that the cluster lacks, and return the digests of the images whose record was stored.

        The records are rebuilt, because each names the stamp of its features.
        """
        new, crowded, files, exported = [], [], set(), batch.exported
        discards = self._order.limits_since(StampVector(), self._age_limit.max_age_s)
        for digest, payload in batch.live.items():
            entry = batch.records.get(digest) if digest in batch.to_label else None
            if entry is None or entry.key.packed in batch.present:
                continue
            record, outcome = self._labels.overwrite_with_exported(payload.key, batch.replaced.get(entry.key), entry)
            if record is None:
                continue
            if outcome is ExportedLabels.TOO_MANY:
                crowded.append(digest)
            elif outcome is ExportedLabels.WITHDRAWN:
                batch.result.withdrawn += 1
            if record.has_file:
                files.add(digest)
            if record.is_pruned:
                rebuilt = pack_pruned_record(payload.key, payload.stamp, record.removals)
            elif record.labels or record.removals:
                rebuilt = pack_record(payload, record.labels, record.removals, record.additions)
            else:
                continue
            created_s = self._creation_time(payload, exported)
            if batch.overwrite:
                new.append(PutEntry(rebuilt.key, rebuilt, created_s=created_s))
            elif not self._is_record_superseded(entry, discards) and self._is_verifiable(entry, exported, discards):
                new.append(_as_replica(rebuilt, max(exported, entry.stamp), created_s, is_indexed=record.has_file))
            await asyncio.sleep(0)
        labeled = [stored.payload.key.digest for stored in await self._put(new, batch.fence) if stored.copies]
        await self._protector.protect([batch.live[digest].key.packed for digest in labeled if digest in files])
        batch.held.update(dict.fromkeys(labeled, True))
        for digest in crowded:
            del batch.held[digest]
            batch.result.too_many_labels += 1
        return set(labeled)

    def _is_superseded(self, payload: Payload, discards: Mapping[bytes, int]) -> bool:
        """Return whether this cluster has seen a write to the key, other than the one that produced `payload`.

        The order of two clusters' stamps proves nothing, and the counters of the earliest releases may coincide.
        `discards` has the highest discarded stamp by scope, since a put's tombstone can go before an older delete's.
        """
        stamp = self._order.stamp_of(payload.key)
        if stamp < payload.stamp <= self._order.limit_for(payload.key.packed, discards):
            return False
        return stamp != 0 and (stamp != payload.stamp or stamp < ORDERED_STAMP_MIN)

    def _is_record_superseded(self, record: Payload, discards: Mapping[bytes, int]) -> bool:
        """Do what `_is_superseded` does for a label record. A first one may have a stamp that no write has had."""
        is_first = not record.is_put and not self._order.tombstones.get(record.key.packed)
        if is_first and self._order.stamp_of(record.key) < record.stamp:
            return False
        return self._is_superseded(record, discards)

    def _is_verifiable(self, payload: Payload, exported: int, discards: Mapping[bytes, int]) -> bool:
        """Return whether the cluster still has every tombstone since the export that could have named the key."""
        return exported >= self._order.limit_for(payload.key.packed, discards)

    def _creation_time(self, payload: Payload, exported: int) -> int:
        """Return the entry's creation time. One that has none is at least as old as its export."""
        created_s = payload.entry_version.created_s
        if not created_s and self._age_limit.max_age_s is not None:
            created_s = max(1, exported // STAMPS_PER_S)
        return min(created_s, int(self._age_limit.now()))  # A later time would advance the cluster's clock.

    async def _find_present(self, entries: Sequence[Payload]) -> set[bytes]:
        """Return the keys that this node or an available member holds. A search result replaces a query image."""
        results = [entry.key.packed for entry in entries if entry.is_searchable]
        others = [entry.key.packed for entry in entries if not entry.is_searchable]
        found = await asyncio.gather(
            self._presence.find(results, MEMBER_TIMEOUT_S, skips_queries=True),
            self._presence.find(others, MEMBER_TIMEOUT_S),
        )
        return found[0] | found[1]

    async def _find_unsaved(self, keys: Sequence[bytes]) -> set[bytes]:
        """Sync the disks that should hold `keys`, and return the keys that are only on nodes whose disks fail."""
        batches: dict[NodeId, list[bytes]] = defaultdict(list)
        for key in keys:
            for node in filter(self._selector.is_available, self._selector.possible_holders(key)):
                batches[node].append(key)
        requests = (self._peers.check_disk(node, batch, MEMBER_TIMEOUT_S) for node, batch in batches.items())
        is_saved, reports = await asyncio.gather(self._persistence.save_entries(keys), asyncio.gather(*requests))
        own = {key: 1 if is_saved else UNSAVED for key in keys if key in self._store}
        saved, unsaved = set[bytes](), set[bytes]()
        for report in (own, *reports):
            saved.update(key for key, flag in report.items() if flag == 1)
            unsaved.update(key for key, flag in report.items() if flag == UNSAVED)
        return unsaved - saved


def _names_file(entry: Payload | None) -> bool:
    record = None if entry is None else unpack_record(entry, 0)
    return record is not None and record.has_file


def _as_replica(payload: Payload, since: int, created_s: int, *, is_indexed: bool) -> PutEntry:
    return PutEntry(
        payload.key, payload, is_fill=True, since=since, created_s=created_s, is_replica=True, is_indexed=is_indexed
    )
