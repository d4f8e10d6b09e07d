"""Admits payloads and writes to this node's store."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

from ...protocol.keys import DIGEST_BYTES, PACKED_KEY_BYTES
from ...protocol.messages import Applied
from ...protocol.payload import STAMP_MAX, Label
from ..eviction.policy import NO_FACTS, Facts
from ..validity.legacy import RecentlyForgotten
from ..validity.write_order import Write, is_clear

if TYPE_CHECKING:
    from ...protocol.keys import FeatureKey
    from ...protocol.payload import Payload
    from ..peers.lease_coordinator import LeaseDesk
    from ..placement.copies import Copies
    from ..store.tiers import Tiers
    from ..validity.admission import Validity
    from ..validity.sweep import Sweep

LOGGED_NAMES_MAX = 3

_log = logging.getLogger(__name__)


class Keeping:
    """Stores payloads that are still valid when they arrive, and applies tombstones."""

    def __init__(
        self,
        store: Tiers,
        validity: Validity,
        sweep: Sweep,
        desk: LeaseDesk,
        copies: Copies,
        now: Callable[[], float],
        *,
        is_cloud: bool = False,
    ) -> None:
        """Set `is_cloud` to let the last upload win, because write stamps from different sites are not comparable."""
        self._store = store
        self._validity = validity
        self._order = validity.order
        self._sweep = sweep
        self._desk = desk
        self._copies = copies
        self._now = now
        self._is_cloud = is_cloud
        self._forgotten = RecentlyForgotten()

    def label_for_fill(self, key: FeatureKey) -> Label:
        """Return the write stamp and creation time for features of `key` whose computation starts now."""
        stamp = max(self._order.stamp_of(key), self._sweep.highest_stamp(key.packed))
        return Label(stamp, self._validity.retention.creation_time())

    def keep(
        self,
        payload: Payload,
        began: float,
        *,
        is_new: bool = False,
        cost_s: float | None = None,
        facts: Facts = NO_FACTS,
    ) -> bool:
        """Store `payload`, and return False if it is invalid or does not fit.

        Args:
            started: When its encode or transfer started.
            is_new: Whether it originates on this node, which then uploads it to the cloud.
            cost_s: How long it took to encode or fetch.
        """
        validity, key = self._validity, payload.key
        if self._forgotten.forbids(key, began) or not validity.versions.table.is_current(key.encoder):
            return False
        validity.observe(payload)
        if not self._is_cloud and (existing := self._store.label_of(key.packed)) and existing.stamp > payload.knows:
            return False
        if cost_s is not None:
            facts = facts._replace(cost_ms=1000 * cost_s)
        is_stored = validity.is_sound(payload) and self._store.put(payload, is_new=is_new, facts=facts)
        if is_stored:
            self._desk.made(key.packed)
        return is_stored

    def accept(self, payload: Payload, age_s: float, *, may_be_put: bool = True) -> bool:
        """Store a peer's replica, whose encode started `age_s` ago, and return whether this node holds the key.

        A fill shares its stamp with the last put and must not replace it. A put through an older release looks the
        same and must replace it, which `may_be_put` allows.
        """
        key = payload.key.packed
        if not may_be_put and 0 < payload.knows == self._order.tombstones.get(key) and key in self._store:
            return True
        is_stored = self.keep(payload, self._now() - age_s)
        if is_stored:
            self._copies.took_in(payload)
        return is_stored

    def apply_put(self, payload: Payload, previous: int, *, is_new: bool = False, facts: Facts = NO_FACTS) -> Applied:
        """Record a put's tombstone and store its payload. The response's count is 1 if the payload was stored."""
        key = payload.key.packed
        if self._order.apply(Write([key], payload.knows, previous)):
            self._store.withdraw(key)
        is_stored = payload.knows >= self._order.horizon and self.keep(payload, math.inf, is_new=is_new, facts=facts)
        if not is_stored:
            self._sweep.superseded(key)
        elif not is_new:
            self._copies.took_in(payload)
        return Applied(int(is_stored), self._stamp_to_beat([key]))

    def apply(self, write: Write) -> Applied:
        """Record a write's tombstones. The response's count is the number of entries dropped."""
        names = [name for name, _ in self._order.apply(write)]
        return Applied(self._drop(names, write.deleted_by), self._stamp_to_beat(write.names))

    def apply_legacy_delete(self, names: Sequence[bytes], stamp: int, by: str) -> Applied:
        """Apply a delete from an older release, which expects the receiver to raise a stamp that is too low."""
        if (highest := self._stamp_to_beat(names)) > stamp:
            stamp = min(highest + 1, STAMP_MAX)
        new = self._order.record((name, stamp) for name in names)
        return Applied(self._drop([name for name, _ in new], by), stamp)

    def forget(self, names: Iterable[bytes]) -> int:
        """Drop keys and images for an unstamped `Forget`, and return the number of entries dropped."""
        dropped = 0
        for name in names:
            self._forgotten.add(name, self._now())
            dropped += self._store.remove(name) if len(name) == PACKED_KEY_BYTES else self._store.remove_image(name)
        return dropped

    def _drop(self, names: Sequence[bytes], deleted_by: str | None) -> int:
        """Delete the entries superseded by the tombstones of `names`, and return their number."""
        if names and deleted_by is not None:
            _log.info("removed the features of %s, requested by %s", _describe(names), deleted_by or "an unknown user")
        for name in names:
            self._store.withdraw(name)
        return sum(map(self._sweep.superseded, names))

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
