"""Gives the disk's eviction policy a true picture of the accesses to a private node, whose user makes repeated passes.

Memory demotes an entry that the disk has evicted. The policy takes that for a reuse, and evicts results that the next
pass needs. It also learns of hits only once per second, by which time a fast pass may have ended.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from ...tiers.doorkeeper import Doorkeeper

if TYPE_CHECKING:
    from ...tiers.tiered_store import TieredStore

# Hits are reported this many times while puts replace the disk's entries. If each put reported them, an entry that
# every call uses would outweigh the pass.
REPORTS_PER_CAPACITY: Final = 32


class AccessReporter:
    """Reports hits to the disk at the pace of the puts."""

    def __init__(self, store: TieredStore) -> None:
        self._store = store
        self._puts = 0

    def record_put(self) -> None:
        self._puts += 1
        if self._store.disk is not None and self._puts * REPORTS_PER_CAPACITY >= len(self._store.disk.tier):
            self._puts = 0
            self._store.report_accesses()


class _OpenDoor(Doorkeeper):
    """Admits every new entry. A store with a doorkeeper demotes only the entries that have had a hit."""

    def test_and_add(self, key: bytes) -> bool:
        return True


def limit_demotions(store: TieredStore) -> None:
    """Stop demoting unused entries once the disk evicts. Until then, demotion saves those that a burst has dropped."""

    def check_disk(key: bytes) -> None:
        if store.doorkeeper is None and store.disk is not None and store.disk.tier.evictions:
            store.doorkeeper = _OpenDoor()

    store.add_change_listener(check_disk)
