"""Admits payloads and writes to this node's store."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from ...protocol.keys import DIGEST_BYTES, PACKED_KEY_BYTES
from ...protocol.messages import Applied
from ...protocol.payload import STAMP_MAX, EntryVersion
from ..eviction.policy import NO_HINTS, EvictionHints
from ..validity.legacy import RecentDeletes
from ..validity.stamp_table import with_writers
from ..validity.tombstone_names import is_clear
from ..validity.write_order import OrderedWrite
from .recent_requests import RecentRequests

if TYPE_CHECKING:
    from ...protocol.fences import Fence
    from ...protocol.keys import FeatureKey
    from ...protocol.payload import Payload
    from ..peers.lease_coordinator import LeaseCoordinator
    from ..placement.replicator import Replicator
    from ..store.tiered_store import TieredStore
    from ..validity.admission import ValidityChecker
    from ..validity.sweeper import Sweeper

LOGGED_NAMES_MAX = 3

_log = logging.getLogger(__name__)


class LocalWriter:
    """Stores payloads that are still valid when they arrive, and applies tombstones."""

    def __init__(
        self,
        store: TieredStore,
        validity: ValidityChecker,
        sweep: Sweeper,
        leases: LeaseCoordinator,
        replicator: Replicator,
        now: Callable[[], float],
        *,
        is_cloud: bool = False,
    ) -> None:
        """Set `is_cloud` to let the last upload win, because write stamps from different sites are not comparable."""
        self._store = store
        self._validity = validity
        self._order = validity.order
        self._sweep = sweep
        self._leases = leases
        self._replicator = replicator
        self._now = now
        self._is_cloud = is_cloud
        self._recent_deletes = RecentDeletes()
        self.requests = RecentRequests()

    def version_for_fill(self, key: FeatureKey) -> EntryVersion:
        """Return the write stamp and creation time for features of `key` whose computation starts now."""
        return EntryVersion(self._highest_stamp(key), self._validity.retention.creation_time())

    def is_overtaken(self, key: FeatureKey, since: int) -> bool:
        """Return whether `key` may have been written after the stamp `since`."""
        return self._highest_stamp(key) > since or 0 < since < self._order.horizon

    def _record(self, write: OrderedWrite) -> list[bytes]:
        """Record the tombstones and the request ID of `write`, and return the names whose tombstones are new."""
        names = [name for name, _, _ in self._order.apply(write)]
        if write.request:
            dot = write.dot
            for name in write.names if write.deleted_by is None else write.names[:1]:
                self.requests.add(write.request, name, dot, has_won=bool(names))
        return names

    def _highest_stamp(self, key: FeatureKey) -> int:
        """Return the highest stamp among the tombstones that cover `key` and its stored value."""
        return max(self._order.stamp_of(key), self._sweep.highest_stamp(key.packed))

    def store(
        self,
        payload: Payload,
        started: float,
        *,
        is_new: bool = False,
        cost_s: float | None = None,
        hints: EvictionHints = NO_HINTS,
        is_bulk: bool = False,
    ) -> bool:
        """Store `payload`, and return False if it is invalid or does not fit.

        Args:
            started: When its encode or transfer started.
            is_new: Whether it originates on this node, which then uploads it to the cloud.
            cost_s: How long it took to encode or fetch.
            is_bulk: See `TieredStore.put`.
        """
        validity, key = self._validity, payload.key
        if self._recent_deletes.forbids(key, started) or not validity.versions.table.is_current(key.encoder):
            return False
        validity.observe(payload)
        if (
            not self._is_cloud
            and (existing := self._store.entry_version_of(key.packed))
            and existing.stamp > payload.stamp
        ):
            return False
        if cost_s is not None:
            hints = hints._replace(cost_ms=1000 * cost_s)
        is_stored = validity.is_valid(payload) and self._store.put(payload, is_new=is_new, hints=hints, is_bulk=is_bulk)
        if is_stored:
            self._leases.complete(key.packed)
        return is_stored

    def store_replica(self, payload: Payload, age_s: float, *, may_be_put: bool = True) -> bool:
        """Store a peer's replica, whose encode started `age_s` ago, and return whether this node holds the key.

        A fill shares its stamp with the last put and must not replace it. A put through an older release looks the
        same and must replace it, which `may_be_put` allows.
        """
        key = payload.key.packed
        if not may_be_put and 0 < payload.stamp == self._order.tombstones.get(key) and key in self._store:
            return True
        is_stored = self.store(payload, self._now() - age_s)
        if is_stored:
            self._replicator.on_replica_received(payload)
        return is_stored

    def apply_put(
        self, payload: Payload, write: OrderedWrite, *, is_new: bool = False, hints: EvictionHints = NO_HINTS
    ) -> Applied:
        """Record a put's tombstone and store its payload.

        If the payload is rejected, still drop the superseded value.

        `is_new` means that the put originates on this node, which then uploads it to the cloud.

        Returns the number of copies stored (0 or 1) and the highest stamp known for the key.
        """
        key = payload.key.packed
        if self._record(write):
            self._store.cancel_transfers_for(key)
        is_stored = payload.stamp >= self._order.horizon and self.store(payload, math.inf, is_new=is_new, hints=hints)
        if not is_stored:
            self._sweep.drop_superseded(key)
        elif not is_new:
            self._replicator.on_replica_received(payload)
        return Applied(int(is_stored), self._stamp_to_beat([key]), self._order.is_saved())

    def put_alone(
        self, entries: Sequence[tuple[FeatureKey, Payload]], hints: EvictionHints, fence: Fence | None = None
    ) -> list[bool]:
        """Stamp and store unbound payloads as one write on a node without peers, and return whether each was stored.

        The keys must be distinct and belong to one current encoder. The write beats every stamp that this node knows,
        so nothing can have superseded it. Raises `FenceExpired` before it stores anything.
        """
        order, retention, names = self._order, self._validity.retention, [key.packed for key, _ in entries]
        # The clock is past every tombstone, but a stored entry may have come from the disk or the cloud without one.
        order.observe(max(order.stamp_of(entries[0][0]), *map(self._sweep.highest_stamp, names)))
        write = order.issue(names, retention.wall(), None, fence)
        order.add_to_outbox((name, write.stamp) for name in names)
        self._record(write)
        entry_version, results = EntryVersion(write.stamp, retention.creation_time()), []
        for key, unbound in entries:
            self._store.cancel_transfers_for(key.packed)
            is_stored = self._store.put(
                unbound.with_key(key, entry_version), is_new=True, hints=hints, is_bulk=len(names) > 1
            )
            if is_stored:
                self._leases.complete(key.packed)
            else:
                self._sweep.drop_superseded(key.packed)
            results.append(is_stored)
        return results

    def apply(self, write: OrderedWrite) -> Applied:
        """Record a write's tombstones and drop the entries that they supersede.

        Returns the number of entries dropped and the stamp to beat. For a delete, that is the highest stamp of any
        key, since fills in progress know no more about their own.
        """
        dropped = self._delete_superseded(self._record(write), write.deleted_by)
        highest = max(self._stamp_to_beat(write.names), 0 if write.deleted_by is None else self._order.clock)
        return Applied(dropped, highest, self._order.is_saved())

    def apply_legacy_delete(self, names: Sequence[bytes], stamp: int, by: str) -> Applied:
        """Apply a delete from an older release, which expects the receiver to raise a `stamp` that is too low.

        `by` names the user in logs. Returns the number of entries dropped and the stamp that was recorded.
        """
        if (highest := self._stamp_to_beat(names)) > stamp:
            stamp = min(highest + 1, STAMP_MAX)
        new = self._order.record(with_writers((name, stamp) for name in names))
        return Applied(self._delete_superseded([name for name, _, _ in new], by), stamp)

    def delete_unstamped(self, names: Iterable[bytes]) -> int:
        """Drop packed keys or image digests without leaving tombstones, and return the number of entries dropped.

        Encodes and transfers of these names that are already in flight will not be stored.
        """
        dropped = 0
        for name in names:
            self._recent_deletes.add(name, self._now())
            dropped += self._store.remove(name) if len(name) == PACKED_KEY_BYTES else self._store.remove_image(name)
        return dropped

    def _delete_superseded(self, names: Sequence[bytes], deleted_by: str | None) -> int:
        """Drop the entries superseded by the tombstones of `names`, cancel their transfers and return their number.

        The delete is logged unless `deleted_by` is None.
        """
        if names and deleted_by is not None:
            _log.info("removed the features of %s, requested by %s", _describe(names), deleted_by or "an unknown user")
        for name in names:
            self._store.cancel_transfers_for(name)
        return sum(map(self._sweep.drop_superseded, names))

    def _stamp_to_beat(self, names: Sequence[bytes]) -> int:
        """Return the highest write stamp known for `names`, which a new write must exceed."""
        stored = (self._sweep.highest_stamp(name) for name in names if not is_clear(name))
        return max([0, *map(self._order.stamp_to_beat, names), *stored])


def _describe(names: Sequence[bytes]) -> str:
    """Summarize deleted keys for the log, using truncated digests."""
    if is_clear(names[0]):
        return "a cleared encoder"
    images = list(dict.fromkeys(name[:DIGEST_BYTES] for name in names))
    listed = ", ".join(f"{image.hex()[:8]}…" for image in images[:LOGGED_NAMES_MAX])
    return listed + (f" and {len(images) - LOGGED_NAMES_MAX} more" if len(images) > LOGGED_NAMES_MAX else "")
