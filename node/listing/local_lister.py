"""Describes and reads this node's own entries without recording an access, so that a listing evicts nothing."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ...common.tasks import offload_if_large
from ...protocol import payload as payloads
from ...protocol.errors import CorruptPayload
from ...protocol.keys import DIGEST_BYTES
from ...protocol.label_records import unpack_record
from ...protocol.links import is_stream_record, label_encoder
from ...protocol.listing import POSITION_END, FeatureRow, LabelRow, Rows, position_of
from ...protocol.payload import SUMMARY_BYTES, PayloadSummary, read_summary
from ...protocol.probes import PROBE_DIGESTS
from ..ordering.snapshot import Snapshot
from .windows import KeyWindows

if TYPE_CHECKING:
    from ...protocol.labels import LabelQuery
    from ...protocol.messages import ListEntries
    from ...protocol.payload import Payload
    from ..tiers.additions import AdditionLog
    from ..tiers.tiered_store import TieredStore
    from ..validity.admission import ValidityChecker

# This many entries are read between turns of the event loop.
BATCH_SIZE = 64
LABEL_BYTES_MAX = 256 * 1024  # A response ends after the batch that exceeds this.


class LocalLister:
    """Handles ListEntries, for this node's own listings and those of its peers."""

    def __init__(self, store: TieredStore, validity: ValidityChecker, additions: AdditionLog) -> None:
        self._additions = additions
        self._store = store
        self._validity = validity
        self._windows = KeyWindows(store)

    @property
    def is_disk_opening(self) -> bool:
        return not self._store.disk_gate.is_readable

    def holds(self, key: bytes) -> bool:
        return key in self._store

    async def list_rows(self, request: ListEntries) -> Rows | None:
        """Return the first rows of the requested range, or None if the disk has not opened.

        The result ends early once `work_ms` has passed, even at the requested start.
        """
        self._validity.order.observe(request.exported)
        now = self._validity.age_limit.wall
        received_at, rows = now(), await self._read_rows(request)
        if rows is None or request.added_within_s is None:
            return rows
        labels = label_encoder(request.encoder).digest
        keys = [row.digest + request.encoder for row in rows.features if row.digest]
        keys += [row.digest + labels for row in rows.labels]
        old = self._additions.select_older(keys, request.added_within_s + max(0.0, now() - received_at))
        features = [replace(row, is_old=row.digest + request.encoder in old) for row in rows.features]
        return Rows(rows.end, features, [replace(row, is_old=row.digest + labels in old) for row in rows.labels])

    async def _read_rows(self, request: ListEntries) -> Rows | None:
        now, encoder, work_s = asyncio.get_running_loop().time, request.encoder, request.work_ms / 1000
        if not self._store.disk_gate.is_readable and not await self._store.disk_gate.wait_until_readable(work_s):
            return None
        deadline, labels = now() + work_s, label_encoder(encoder).digest
        has_labels = bool(self._store.count_of(labels))
        if not has_labels and not self._store.count_of(encoder):
            return Rows(POSITION_END, [], [])
        if request.digests:
            found, end = [(position_of(digest), digest) for digest in request.digests], request.stop
        else:
            found, end = await self._windows.select(request, work_s)
        features: list[FeatureRow] = []
        records: list[LabelRow] = []
        label_bytes = 0
        for at in range(0, len(found), BATCH_SIZE):
            is_due = now() >= deadline or label_bytes > LABEL_BYTES_MAX
            if at and is_due and found[at][0] != found[at - 1][0]:
                return Rows(found[at][0], features, records)
            batch = found[at : at + BATCH_SIZE]
            positions = {digest: position for position, digest in batch if digest not in PROBE_DIGESTS}
            if request.where is None:
                features += await self._read_features(positions, encoder)
            if has_labels and not request.digests:
                for row in await self._read_labels([digest + labels for digest in positions], request.where):
                    records.append(row)
                    label_bytes += sum(len(label.name + label.camera + label.uri) for label in row.labels)
        return Rows(end, features, records)

    async def _read_features(self, positions: Mapping[bytes, int], encoder: bytes) -> Iterable[FeatureRow]:
        """Return the rows of those digests in `positions` whose features this node holds."""
        rows: dict[bytes, FeatureRow] = {}
        scalars = []
        keys = [digest + encoder for digest in positions]
        with Snapshot(self._validity.order, set(keys).__contains__) as snapshot:
            async for key, header in self._read_raw(keys, SUMMARY_BYTES):
                if (summary := read_summary(header, key[:DIGEST_BYTES])) is None:
                    continue
                if summary.is_scalar:
                    scalars.append(key)
                if (row := self._describe(key, summary, positions[key[:DIGEST_BYTES]], snapshot)) is not None:
                    rows[key] = row
        for entry in await self.read(scalars) if scalars else ():
            if is_stream_record(entry):
                rows.pop(entry.key.packed, None)
        return rows.values()

    async def _read_labels(self, keys: Sequence[bytes], where: LabelQuery | None) -> list[LabelRow]:
        """Return the rows of the records among `keys`.

        If `where` rejects a record that has replaced another, its row remains without labels. Otherwise, an outdated
        copy on another member could still match.
        """
        rows = []
        for entry in await self.read(keys):
            if (record := unpack_record(entry, 0)) is None:
                continue
            is_match = where is None or any(map(where.matches, record.labels))
            if is_match or entry.stamp:
                labels = record.labels if is_match else []
                rows.append(
                    LabelRow(entry.key.digest, entry.stamp, record.features_stamp, labels, is_pruned=record.is_pruned)
                )
        return rows

    def _describe(self, key: bytes, summary: PayloadSummary, position: int, snapshot: Snapshot) -> FeatureRow | None:
        """Return the row of an entry, or None if it is a text or may not be served."""
        digest, age_limit = key[:DIGEST_BYTES], self._validity.age_limit
        if summary.is_text or not (size := self._store.size_of(key)):
            return None
        stamp, created_s = summary.entry_version
        if not age_limit.may_serve(created_s) or stamp < snapshot.stamp_of_packed(key):
            return None
        shown = digest if summary.is_searchable or summary.is_query else b""
        return FeatureRow(position, shown, stamp, size, summary.is_query)

    async def read(self, keys: Sequence[bytes]) -> list[Payload]:
        """Return the intact payloads among `keys` that may be served, or have been overwritten during this call."""
        found = []
        with Snapshot(self._validity.order, set(keys).__contains__) as snapshot:
            async for key, data in self._read_raw(keys):
                try:
                    found.append(await offload_if_large(len(data), payloads.parse, data, key))
                except CorruptPayload:
                    await self._store.read_record(key)  # This deletes a damaged record, so a replica can restore it.
        return [payload for payload in found if self._validity.may_list(payload, snapshot)]

    async def _read_raw(
        self, keys: Sequence[bytes], prefix_bytes: int | None = None
    ) -> AsyncIterator[tuple[bytes, bytes | memoryview]]:
        done = 0
        while batch := keys[done : done + BATCH_SIZE]:
            results = await self._store.read_many(batch, prefix_bytes)
            done += len(results)
            for key, data in zip(batch, results, strict=False):
                if data:
                    yield key, data
            await asyncio.sleep(0)

    async def close(self) -> None:
        await self._windows.close()
