"""Decides which indexed files are lost, and when they stop counting as lost.

No node can tell at the moment of an eviction:

1. Two replicas with equal disks evict the features of a file together.
2. Each key list still shows the other's copy, so neither knows that it was the last.
3. If there is no room for it, both then evict the label too. Nothing is left to show the loss.

The eviction of a protected entry therefore makes its file a *suspect*, which is lost once every member has denied
holding it (`test_equal_replicas_that_evict_together_report_the_loss`). A file label that has no features in any key
list is a suspect too, which covers failed disks, retired members and evictions by earlier releases.
"""

from __future__ import annotations

import asyncio
from itertools import islice
from typing import TYPE_CHECKING

from ...protocol.keys import DIGEST_BYTES, FeatureKey
from ...protocol.label_records import packed_record_key
from ...protocol.messages import LOSS_REPORT_S, Loss
from ..tiers.sweeps import PAUSE_S
from ..tiers.tier import SCAN_KEYS, in_batches
from .locator import Labeling, Whereabouts
from .lost_files import SavedLosses

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ...protocol.payload import EntryVersion
    from ..tiers.tiered_store import TieredStore
    from ..validity.admission import ValidityChecker
    from .locator import FileLocator
    from .lost_files import LostFiles
    from .retention import RetentionRules

SUSPECTS_MAX = 65_536  # Of further files, a scan finds those whose labels remain.
RENEWAL_S = 3600.0  # While its label remains, a loss is renewed once this much of its time has passed.


class LossDetector:
    """Turns suspects into entries of `lost`, and removes the entries whose loss has ended."""

    def __init__(
        self,
        lost: LostFiles,
        store: TieredStore,
        rules: RetentionRules,
        locator: FileLocator,
        validity: ValidityChecker,
    ) -> None:
        self.ignored_suspects = 0
        """The number of suspects for which there was no room."""
        self._lost = lost
        self._store = store
        self._rules = rules
        self._locator = locator
        self._validity = validity
        self._suspects: dict[bytes, Loss] = {}
        store.files.eviction_listeners.append(self._suspect)

    @property
    def has_suspects(self) -> bool:
        return bool(self._suspects)

    @property
    def changes(self) -> tuple[int, int]:
        """Differs whenever a `snapshot` is worth saving. Suspects that are cleared at once never are."""
        return self._lost.changes, len(self._suspects)

    def restore(self, saved: SavedLosses) -> None:
        self._lost.merge(saved.losses, saved.sampled_share)
        self._suspects.update((loss.key, loss) for loss in saved.suspects[:SUSPECTS_MAX])

    def snapshot(self) -> SavedLosses:
        return SavedLosses(self._lost.losses(), self._lost.sampled_share, list(self._suspects.values()))

    # The start of a loss

    def check_labels(self, keys: Sequence[bytes]) -> None:
        """Suspect the files among the stored label records `keys` whose features no key list has."""
        for key in filter(self._store.files.holds_file_label, keys):
            features = self._rules.labeled_key(key)
            if features is None or self._locator.is_listed(features) or not self._lost.is_sampled(features):
                continue
            is_recent = self._lost.remaining_s(features) > LOSS_REPORT_S - RENEWAL_S
            if not is_recent and (entry_version := self._store.entry_version_of(key)) is not None:
                self._suspect(key, entry_version)

    def _suspect(self, key: bytes, entry_version: EntryVersion) -> None:
        """Suspect the file of `key`, which is that of its features or of its label record."""
        if entry_version.stamp < self._validity.order.stamp_of_packed(key):
            return
        if len(self._suspects) >= SUSPECTS_MAX:
            self.ignored_suspects += 1
            return
        features = self._rules.labeled_key(key) or key
        self._suspects[features] = Loss(features, self._last_write_to(features), entry_version.created_s, LOSS_REPORT_S)

    async def confirm_suspects(self) -> bool:
        """Record the suspects that are lost, and drop those that are not. Return False if some got no answer."""
        is_complete = True
        for keys in in_batches(list(self._suspects)):
            suspects = {key: self._suspects[key] for key in keys}
            places = await self._locator.find_features(keys)
            missing = [key for key in keys if places.get(key) is Whereabouts.NOWHERE]
            labels = await self._locator.read_labels(missing)
            for key, loss in suspects.items():
                if key not in places or (key in missing and key not in labels):
                    is_complete = False
                    continue
                if self._suspects[key] is loss:  # Otherwise, it was evicted again after the members had responded.
                    del self._suspects[key]
                if key in labels and labels[key] is not Labeling.NO_FILE and not self._is_deleted(loss):
                    self._lost.record(loss)
            await asyncio.sleep(PAUSE_S)
        return is_complete

    # The end of a loss

    async def review_losses(self) -> None:
        """Remove the losses whose file has been indexed again or deleted, or whose time is up."""
        losses = iter(self._lost.losses())
        while batch := list(islice(losses, SCAN_KEYS)):
            self._lost.remove(loss.key for loss in batch if not loss.remaining_s or self._is_deleted(loss))
            listed = [loss.key for loss in batch if self._is_listed_again(loss.key)]
            places = await self._locator.find_features(listed) if listed else {}
            self._lost.remove(key for key, place in places.items() if place is Whereabouts.HELD)
            await asyncio.sleep(0)

    def _is_listed_again(self, key: bytes) -> bool:
        return self._locator.is_listed(key) and self._locator.is_listed(packed_record_key(key))

    def _is_deleted(self, loss: Loss) -> bool:
        """Return whether the file would be gone anyway, or its label has changed since."""
        versions = self._validity.versions
        encoder = versions.registry.get(loss.key[DIGEST_BYTES:])
        if encoder is not None:
            self._validity.order.stamp_of(FeatureKey(loss.key[:DIGEST_BYTES], encoder))  # Lets its clears count.
            if not versions.table.is_current(encoder):
                return True
        return self._last_write_to(loss.key) > loss.stamp or self._validity.age_limit.is_expired(loss.created_s)

    def _last_write_to(self, key: bytes) -> int:
        stamp_of = self._validity.order.stamp_of_packed
        return max(stamp_of(key), stamp_of(packed_record_key(key)))
