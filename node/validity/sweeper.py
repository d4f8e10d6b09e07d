"""Drops stored entries that have become invalid. Hits check nothing, so this must happen as soon as a node knows."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Iterable
from typing import TYPE_CHECKING

from ...protocol.keys import DIGEST_BYTES
from .write_order import is_clear

if TYPE_CHECKING:
    from ..store.tiered_store import TieredStore
    from .admission import ValidityChecker

SLICE_KEYS = 500
CLOCK_CHECK_S = 1.0  # How soon expiry notices that the clock has jumped.

_log = logging.getLogger(__name__)


class Sweeper:
    """Applies invalidations, tombstones and the age limit to one node's memory and disk."""

    def __init__(self, validity: ValidityChecker, store: TieredStore) -> None:
        self.is_disk_checked = store.disk is None
        """Whether the entries that the previous process left on disk have been validated."""
        self._validity = validity
        self._order = validity.order
        self._store = store
        self._distrusted_below = 0

    def drop_outdated(self) -> int:
        """Drop the entries of outdated encoder versions, and return their number."""
        return self._store.remove_outdated(self._validity.is_retained, self._validity.versions.registry.known())

    def drop_superseded(self, name: bytes) -> int:
        """Drop the entries under `name` that are older than their tombstones, and return their number."""
        return sum(self._store.remove(key) for key in self._keys_under(name) if self._is_superseded(key))

    def highest_stamp(self, name: bytes) -> int:
        """Return the highest stamp of any stored entry under `name`, or 0."""
        labels = map(self._store.label_of, self._keys_under(name))
        return max((label.stamp for label in labels if label is not None), default=0)

    def distrust(self, below: int) -> None:
        """Drop all entries with stamps lower than `below`, which missed writes may have superseded.

        This also cancels the store's transfers. A later `check_disk` applies the same limit.
        """
        self._distrusted_below = max(self._distrusted_below, below)
        self._store.cancel_transfers()
        self._drop_below(below, self._store.keys())

    async def check_disk(self) -> None:
        """Drop the invalid entries that the previous process left on disk, and restore lost tombstones of puts.

        Requires a disk tier. Sets `is_disk_checked` unless the disk could not be read.
        """
        assert self._store.disk is not None
        disk, order, retention = self._store.disk.tier, self._order, self._validity.retention
        if disk.last_error is not None and not len(disk):
            return
        if self._distrusted_below:  # Entries in memory arrived later.
            self._drop_below(self._distrusted_below, [key for key in disk if key not in self._store.memory])
        self.drop_outdated()
        for number, key in enumerate(disk, start=1):
            if (label := disk.label_of(key)) is None:
                continue
            stamp = order.stamp_of_packed(key)
            is_expired = retention.is_expired(label.created_s) or retention.is_postdated(label.created_s)
            if label.stamp < stamp or is_expired:
                self._store.remove(key, "expired" if is_expired else "forgotten")
            elif label.stamp > max(stamp, order.horizon) and not order.progress.applied.covers(label.stamp):
                order.add_to_outbox(order.record([(key, label.stamp)]))  # A power cut lost this put's tombstone.
            if number % SLICE_KEYS == 0:
                await asyncio.sleep(0)
        self.is_disk_checked = True

    async def expire_forever(self) -> None:
        """Drop entries before they reach the age limit. Returns immediately if there is no limit."""
        retention, swept_at = self._validity.retention, -math.inf
        while retention.max_age_s is not None:
            await asyncio.sleep(min(retention.sweep_every_s / 2, CLOCK_CHECK_S))
            if retention.now() - swept_at < retention.sweep_every_s:
                continue
            swept_at = retention.now()
            for number, key in enumerate(self._store.keys(), start=1):
                if (label := self._store.label_of(key)) is not None and retention.is_expired(label.created_s):
                    self._store.remove(key, "expired")
                if number % SLICE_KEYS == 0:
                    await asyncio.sleep(0)

    async def trim(self) -> None:
        """Bring the tombstone table back within its limit."""
        while self._order.needs_trim:
            for _ in self._order.trim():
                await asyncio.sleep(0)

    def _keys_under(self, name: bytes) -> list[bytes]:
        """Return the keys that a tombstone for `name` could cover: one key, an image's keys, or all for a clear."""
        if is_clear(name):
            return self._store.keys()
        return self._store.keys_of_image(name) if len(name) == DIGEST_BYTES else [name]

    def _is_superseded(self, key: bytes) -> bool:
        """Return whether `key` is stored locally with a lower stamp than a tombstone that covers it."""
        if (payload := self._store.peek(key)) is not None:
            return not self._order.allows(payload)
        label = self._store.label_of(key)
        return label is not None and label.stamp < self._order.stamp_of_packed(key)

    def _drop_below(self, stamp: int, keys: Iterable[bytes]) -> None:
        """Drop the `keys` whose write stamp is below `stamp`, and log a warning if there were any."""
        older = [key for key in keys if (label := self._store.label_of(key)) is not None and label.stamp < stamp]
        if dropped := sum(map(self._store.remove, older)):
            _log.warning(
                "%d stored features are not trusted and were dropped: while this node was away, it missed deletes or "
                "overwrites whose tombstones the cluster has since discarded",
                dropped,
            )
