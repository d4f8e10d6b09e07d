"""Remembers unstamped deletes, so that a transfer or encode in flight cannot undo them. This module does no I/O."""

from __future__ import annotations

import math
from collections import OrderedDict
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from ...protocol.keys import FeatureKey

RECENT_DELETE_TTL_S = 120.0  # Any request that is older has missed its deadline.
RECENT_DELETES_MAX = 65_536


class RecentDeletes:
    """Names that were recently deleted without a stamp, so that copies in flight cannot bring them back.

    A cloud node receives its deletes without stamps, because the stamps of the sites that share it are not comparable.
    `LocalWriter.drop_fills` also removes entries without a stamp, on any node. Neither leaves a tombstone:

    1. A node starts to send a payload.
    2. A delete of its key overtakes it.
    3. The payload arrives, and no tombstone rejects it. Only its start time shows that it is older than the delete.

    See `test_features_deleted_in_flight_are_not_stored`.
    """

    def __init__(self) -> None:
        self._since: OrderedDict[bytes, float] = OrderedDict()

    def __len__(self) -> int:
        return len(self._since)

    def add(self, name: bytes, now: float) -> None:
        """Record that `name` was dropped at `now`, and evict expired or excess records."""
        self._since.pop(name, None)
        self._since[name] = now
        while len(self._since) > RECENT_DELETES_MAX or next(iter(self._since.values())) < now - RECENT_DELETE_TTL_S:
            self._since.popitem(last=False)

    def forbids(self, key: FeatureKey, started: float) -> bool:
        """Return whether `key` or its image was dropped since `started`, the start time of an encode or transfer."""
        if not self._since:
            return False
        return any(self._since.get(name, -math.inf) >= started for name in (key.packed, key.digest))
