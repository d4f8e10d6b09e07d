"""Lists the entries of all members, one page at a time.

Like Redis's SCAN, a listing returns every entry that stays cached while it runs, and may or may not return those that
are added or removed meanwhile. It never returns an entry twice. An entry that is overwritten appears with one of its
values, because each query judges copies by the writes that were known when it began (`ordering/snapshot.py`).
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ...protocol import messages
from ...protocol.keys import DIGEST_BYTES
from ...protocol.label_records import record_key
from ...protocol.links import label_encoder
from ...protocol.listing import (
    DISK_OPENING_ROWS,
    PAGE_ENTRIES_MAX,
    POSITION_END,
    PREFIX_BYTES,
    Cursor,
    Rows,
    position_of,
)
from ..ordering.snapshot import Snapshot
from .merging import ListedEntry, MergedRange, find_newest_stamps, join_rows, merge_rows, select_matches, truncate

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity
    from ...protocol.labels import LabelQuery
    from ...protocol.payload import Payload
    from ..discovery.node_id import NodeId
    from ..ordering.write_order import WriteOrder
    from ..peers.peer_client import PeerClient
    from ..peers.reachability import Reachability
    from ..validity.admission import ValidityChecker
    from .local_lister import LocalLister

# A member responds with what it has after the first interval. The rest of its timeout is for the network.
MEMBER_WORK_S, MEMBER_TIMEOUT_S = 1.0, 5.0
# A page is returned after this time even if it is empty, as it may be with a filter.
PAGE_S = 1.0
CONCURRENT_MEMBERS_MAX = 64
# How often all members are asked for the rows or payloads that an overwrite has superseded.
SEARCHES_MAX = 2
_NO_ROW = -1


@dataclass(slots=True)
class Page:
    """The entries of a page, and the cursor of the next page if there is one."""

    cursor: Cursor | None
    exported: int = 0
    prefixes: tuple[bytes, ...] = ()
    entries: list[ListedEntry] = field(default_factory=list)
    labels_only: list[ListedEntry] = field(default_factory=list)
    """The indexed files whose features no member has listed, so that pruning can find their labels."""
    unlisted: int = 0
    unanswered: dict[NodeId, str] = field(default_factory=dict)
    """The names of the nodes whose entries the page may lack."""
    skipped: set[NodeId] = field(default_factory=set)
    """Those among them that are not worth asking again for this page."""
    opening: set[NodeId] = field(default_factory=set)
    """Those among them whose disks are still opening."""

    @property
    def size_bytes(self) -> int:
        return sum(entry.size_bytes for entry in self.entries)


class ClusterLister:
    """Asks every member for the same range of positions, and merges their responses."""

    def __init__(
        self, me: NodeId, local: LocalLister, peers: PeerClient, validity: ValidityChecker, reachability: Reachability
    ) -> None:
        self.local = local
        self._me = me
        self._peers = peers
        self._validity = validity
        self._reachability = reachability

    async def list_page(
        self,
        encoders: Sequence[EncoderIdentity],
        cursor: Cursor,
        limit: int,
        where: LabelQuery | None = None,
        bytes_max: float = math.inf,
        added_since: float | None = None,
        exported: int = 0,
        prefixes: tuple[bytes, ...] = (),
    ) -> Page:
        """Return the page at `cursor`, with up to `limit` entries of `encoders` and `bytes_max` of features.

        `added_since` is a Unix time. It omits the entries that are known to have been listable, unchanged, before it.
        For an export, `exported` is its stamp, which every later write will exceed even if some clocks are slow.
        With `prefixes`, the page has only digests that start with one of them, and does not count hidden keys.
        """
        now, page = asyncio.get_running_loop().time, Page(None, exported, prefixes)
        deadline = now() + PAGE_S
        self._skip_unlistable(page)
        if self.local.is_disk_opening:  # Even if it opens in a moment, `encoders` may lack those of its entries.
            page.unanswered[self._me] = self._reachability.name
            page.skipped.add(self._me)
            page.opening.add(self._me)
        for encoder in sorted(encoders, key=lambda each: each.digest):
            if encoder.digest > cursor.encoder:
                cursor = Cursor(cursor.listing, encoder.digest)
            while encoder.digest == cursor.encoder and cursor.start < POSITION_END:
                room = limit - len(page.entries) - len(page.labels_only)
                room_bytes = bytes_max - page.size_bytes
                if 2 * room <= limit or 2 * room_bytes < bytes_max or now() >= deadline:
                    page.cursor = cursor
                    return page
                merged = truncate(*await self._merge(encoder, cursor, room, where, added_since, page), room, room_bytes)
                for entry in merged.entries:
                    (page.entries if entry.holders else page.labels_only).append(entry)
                page.unlisted += merged.unlisted
                cursor = _advance(cursor, merged, limit, bytes_max)
        return page

    def _skip_unlistable(self, page: Page) -> None:
        unlistable = self._reachability.unlistable()
        page.unanswered.update(unlistable)
        page.skipped.update(unlistable)

    async def _merge(
        self,
        encoder: EncoderIdentity,
        cursor: Cursor,
        limit: int,
        where: LabelQuery | None,
        added_since: float | None,
        page: Page,
    ) -> tuple[list[ListedEntry], set[int], int]:
        """Query the members for the range at `cursor` and merge their rows. Add those that fail to `page`."""
        stop = min(POSITION_END, cursor.start + cursor.span)
        work_ms = messages.to_ms(MEMBER_WORK_S)
        request = messages.ListEntries(
            cursor.listing,
            encoder.digest,
            cursor.start,
            stop,
            limit,
            work_ms,
            None,
            page.exported,
            page.prefixes,
            where,
        )
        order = self._validity.order
        for each in encoder, label_encoder(encoder.digest):
            order.clears.register(each)  # The snapshot must see their clears.
        with Snapshot(order, partial(_is_requested, request)) as snapshot:
            responses, stop = await self._query(request, added_since, page)
            if missed := _find_missed(order, snapshot, responses, encoder, stop):
                # Otherwise, a catch-up could supersede another row during each repetition.
                listed = (key for rows in responses.values() for key, _ in _list_copies(rows, encoder))
                snapshot.freeze({*missed, *listed})
            for _ in range(SEARCHES_MAX):
                if missed:
                    stop = await self._query_again(missed, replace(request, stop=stop), responses, added_since, page)
                    found = _find_missed(order, snapshot, responses, encoder, stop)
                    missed = {key: stamp for key, stamp in found.items() if stamp != _NO_ROW}
            if missed:
                self._name_holders(missed, page)
                for node, rows in responses.items():  # The key lists do not show a new key yet.
                    if any(key in missed for key, _ in _list_copies(rows, encoder)):
                        page.unanswered[node] = self._name_of(node)
        stop = min(stop, snapshot.stop)
        entries, unlisted, end = merge_rows(responses, encoder, stop, snapshot.stamp_of, order.last_delete, where)
        if prefixes := set(page.prefixes):
            return [entry for entry in entries if entry.key.digest[:PREFIX_BYTES] in prefixes], set(), end
        return entries, unlisted, end

    async def _query(
        self, request: messages.ListEntries, added_since: float | None, page: Page
    ) -> tuple[dict[NodeId, Rows], int]:
        """Return the members' rows, and the position up to which all are complete. Add those that fail to `page`.

        With a filter, the members first send their matching labels. The ring places those independently of their
        features, so a second request asks for the features of these images.
        """
        responses, stop = await self._ask(self._list_nodes(page), request, added_since, page)
        if request.where is None:
            return responses, stop
        digests, stop = select_matches(responses.values(), request.where, stop, PAGE_ENTRIES_MAX)
        if not digests:
            return responses, stop
        request = replace(request, stop=stop, where=None, digests=tuple(digests))
        features, stop = await self._ask(self._list_nodes(page), request, added_since, page)
        for node, rows in features.items():
            responses[node] = replace(responses.get(node, rows), features=rows.features)
        return responses, stop

    async def _ask(
        self, nodes: Sequence[NodeId], request: messages.ListEntries, added_since: float | None, page: Page
    ) -> tuple[dict[NodeId, Rows], int]:
        """Send `request` to `nodes`, and return what `_query` does."""
        stop = request.stop
        responses: dict[NodeId, Rows] = {}
        pending = iter(nodes)

        async def query_members() -> None:
            nonlocal stop
            for node in pending:
                # Members get an age, because their clocks may be wrong.
                age_s = None if added_since is None else max(0.0, self._validity.age_limit.wall() - added_since)
                own_request = replace(request, stop=stop, added_within_s=age_s)
                rows: Rows | None
                if node == self._me:
                    rows = await self.local.list_rows(own_request) or DISK_OPENING_ROWS
                else:
                    rows = await self._peers.list_entries(node, own_request, MEMBER_TIMEOUT_S)
                if rows is not None and rows.is_opening:
                    page.opening.add(node)
                if rows is None or rows.is_opening or rows.end < request.start:
                    page.unanswered[node] = self._name_of(node)
                    page.skipped.add(node)
                else:
                    responses[node], stop = rows, min(stop, rows.end)

        await asyncio.gather(*(query_members() for _ in nodes[:CONCURRENT_MEMBERS_MAX]))
        page.unanswered.update({node: self._name_of(node) for node, rows in responses.items() if rows.is_partial})
        return {node: responses[node] for node in nodes if node in responses}, stop

    async def _query_again(
        self,
        keys: Iterable[bytes],
        first: messages.ListEntries,
        responses: dict[NodeId, Rows],
        added_since: float | None,
        page: Page,
    ) -> int:
        """Add the rows of `keys` to the `responses` to a `first` request, and return the range's new end.

        1. A new replica of a key responds that it has no copy.
        2. The key is overwritten, which moves it to that replica.
        3. The old holder responds that it has no copy either.

        See `test_entry_that_an_overwrite_moves_to_a_member_that_has_responded_is_listed`.
        """
        positions = [position_of(key[:DIGEST_BYTES]) for key in keys]
        request = replace(first, start=min(positions), stop=max(positions) + 1)
        repeated, end = await self._query(request, added_since, page)
        for node, rows in repeated.items():
            responses[node] = join_rows(responses.get(node, Rows(first.stop, [], [])), rows)
        return first.stop if end == request.stop else end

    def _list_nodes(self, page: Page) -> list[NodeId]:
        """Return the nodes to ask for `page`. A member may have left the ring since the page began."""
        self._skip_unlistable(page)
        return [self._me, *(node for node in self._peers.peer_ids() if node not in page.skipped)]

    def _name_of(self, node: NodeId) -> str:
        return self._reachability.name if node == self._me else self._peers.name(node)

    def _name_holders(self, stamps: Mapping[bytes, int], page: Page) -> None:
        """Add to `page` the holders of the keys whose listed `stamps` were overwritten, and that it failed to read."""
        for key, stamp in stamps.items():
            if not self._validity.order.is_overwritten(key, stamp):
                continue
            page.unanswered.update({node: self._name_of(node) for node in self._peers.reported_holders(key)})
            if self.local.holds(key):
                page.unanswered[self._me] = self._reachability.name

    async def read(self, page: Page) -> list[Payload]:
        """Return the features of the entries in `page`, followed by their label records, without caching them here.

        Entries that have disappeared are removed from `page`, and holders that do not respond are added to it.
        """
        order = self._validity.order
        holders: dict[bytes, list[NodeId]] = {}
        stamps: dict[bytes, int] = {}
        for entry in page.entries:
            holders[entry.key.packed] = entry.holders
            stamps[entry.key.packed] = entry.stamp
            if entry.label_holders:
                record = record_key(entry.key).packed
                holders[record] = entry.label_holders
                stamps[record] = entry.label_stamp
        found: dict[bytes, Payload] = {}
        failed: set[NodeId] = set()
        for attempt in range(max(map(len, holders.values()), default=0)):
            batches = defaultdict(list)
            for key, nodes in holders.items():
                if key not in found and attempt < len(nodes) and nodes[attempt] not in failed:
                    batches[nodes[attempt]].append(key)
            await self._fetch(batches, found, failed)
        missing = [key for key in holders if key not in found]
        for _ in range(SEARCHES_MAX):  # An overwrite may have moved them, even if its tombstone has yet to arrive here.
            if missing:
                nodes = [node for node in self._list_nodes(page) if node not in failed]
                written = await self._fetch(dict.fromkeys(nodes, missing), found, failed)
                missing = [key for key in missing if key in written and key not in found]
        self._name_holders({key: stamps[key] for key in missing}, page)
        for key in holders.keys() - found.keys():
            silent = failed if order.is_overwritten(key, stamps[key]) else failed.intersection(holders[key])
            page.unanswered.update({node: self._name_of(node) for node in silent})
        page.entries = [entry for entry in page.entries if entry.key.packed in found]
        records = (found.get(record_key(entry.key).packed) for entry in page.entries if entry.label_holders)
        return [*(found[entry.key.packed] for entry in page.entries), *filter(None, records)]

    async def _fetch(
        self, batches: Mapping[NodeId, list[bytes]], found: dict[bytes, Payload], failed: set[NodeId]
    ) -> set[bytes]:
        """Add each node's batch of payloads to `found`, or the node to `failed`. Return the keys put meanwhile."""

        async def fetch(node: NodeId, keys: list[bytes]) -> None:
            if node == self._me:
                found.update((entry.key.packed, entry) for entry in await self.local.read(keys))
                return
            received: dict[bytes, Payload | None] = {}
            await self._peers.get_many(node, keys, MEMBER_TIMEOUT_S, received, is_scan=True)
            for key, payload in received.items():
                if payload is not None and self._validity.may_list(payload, snapshot):
                    found[key] = payload
            if len(received) < len(keys):
                failed.add(node)

        wanted = set[bytes]().union(*batches.values())
        with Snapshot(self._validity.order, wanted.__contains__) as snapshot:
            await asyncio.gather(*(fetch(node, keys) for node, keys in batches.items()))
        return snapshot.written


def _is_requested(request: messages.ListEntries, key: bytes) -> bool:
    """Return whether `request` covers a packed key, as features or as a label record."""
    if key[DIGEST_BYTES:] not in (request.encoder, label_encoder(request.encoder).digest):
        return False
    if request.prefixes and key[:PREFIX_BYTES] not in request.prefixes:
        return False
    return request.start <= position_of(key[:DIGEST_BYTES]) < request.stop


def _list_copies(rows: Rows, encoder: EncoderIdentity) -> list[tuple[bytes, int]]:
    """Return the packed keys and stamps of the features and label records in `rows`, except for hidden keys."""
    labels = label_encoder(encoder.digest).digest
    copies = [(row.digest + encoder.digest, row.stamp) for row in rows.features if row.digest]
    return copies + [(row.digest + labels, row.stamp) for row in rows.labels]


def _find_missed(
    order: WriteOrder, snapshot: Snapshot, responses: Mapping[NodeId, Rows], encoder: EncoderIdentity, stop: int
) -> dict[bytes, int]:
    """Return the keys before `stop` that were put and have no valid row.

    Each comes with the stamp of its superseded row, or with `_NO_ROW`, as for a new key or a text. The put may precede
    `snapshot`, because the tombstone of a key that its coordinator takes for new does not wait for the replicas.
    """
    written = set(snapshot.written)
    for rows in responses.values() if len(order.tombstones) else ():
        written.update(key for key, stamp in _list_copies(rows, encoder) if order.is_overwritten(key, stamp))
    keys = [key for key in written if position_of(key[:DIGEST_BYTES]) < stop]
    if not keys:
        return {}
    stamps = find_newest_stamps(keys, responses.values(), encoder.digest)
    missed = {}
    for key in keys:
        stamp = stamps.get(key, _NO_ROW)
        if stamp < snapshot.stamp_of_packed(key):
            missed[key] = stamp
    return missed


def _advance(cursor: Cursor, merged: MergedRange, limit: int, bytes_max: float) -> Cursor:
    """Move `cursor` past `merged`, with a span that should fill a page, so that members read little beyond it."""
    if not (covered := merged.end - cursor.start):
        return cursor
    count = len(merged.entries) or 0.25  # After an empty range, the span grows even if the limit is 1.
    fill = count / limit, sum(entry.size_bytes for entry in merged.entries) / bytes_max
    return cursor._replace(start=merged.end, span=min(POSITION_END, math.ceil(covered / max(fill))))
