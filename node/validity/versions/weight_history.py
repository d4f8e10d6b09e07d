"""Remembers which weights replaced which on this device. This module does no I/O.

Retrained weights and an unrelated model with the same file name both appear as another fingerprint of one version. Only
a device that ran one and then the other is evidence of an upgrade, which an invalidation may complete on other devices.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import msgspec

from ....common.bounded_dict import BoundedDict
from ....protocol.keys import EncoderIdentity
from ....protocol.messages import MAY_RUN, PREDECESSOR, SUCCESSOR

HISTORY_NAMES_MAX = 64


class LoadRecord(msgspec.Struct, frozen=True):
    """The identity digests that a node last `loaded` under one name, and the latest replacement among them."""

    loaded: tuple[bytes, ...] = ()
    predecessor: bytes = b""
    successor: bytes = b""

    def followed_by(self, loaded: tuple[bytes, ...]) -> LoadRecord:
        """Return the record after a restart. If several weights came or went, none is known to replace another."""
        removed = set(self.loaded) - set(loaded)
        added = set(loaded) - set(self.loaded)
        if len(removed) == len(added) == 1:
            return LoadRecord(loaded, removed.pop(), added.pop())
        if self.successor in loaded and self.predecessor not in loaded:
            return LoadRecord(loaded, self.predecessor, self.successor)
        return LoadRecord(loaded)


class WeightHistory:
    """Keeps a `LoadRecord` for each of the `HISTORY_NAMES_MAX` encoder names that were loaded most recently."""

    def __init__(self) -> None:
        self.is_loading = False
        """Whether the node has an encoder whose identity is not known yet."""
        self._before_start: Mapping[str, LoadRecord] = {}
        self._since_start: dict[str, LoadRecord] = {}

    def restore(self, records: Mapping[str, LoadRecord]) -> None:
        self._before_start = records

    def record(self, local: Sequence[EncoderIdentity]) -> bool:
        """Record all encoders that have loaded since the start, even refused ones, and return whether that is news."""
        before = self.records()
        for name in dict.fromkeys(each.name for each in local if not each.is_declared):
            loaded = tuple(each.digest for each in local if each.name == name)
            self._since_start[name] = self._before_start.get(name, LoadRecord()).followed_by(loaded)
        return self.records() != before

    def records(self) -> dict[str, LoadRecord]:
        """Return the records to save, the oldest first."""
        records: BoundedDict[str, LoadRecord] = BoundedDict(HISTORY_NAMES_MAX)
        for name, record in (*self._before_start.items(), *self._since_start.items()):
            records.renew(name, record)
        return dict(records)

    def survey_flags(self, encoder: bytes) -> int:
        """Return the `HasResult` flag for weights that were replaced, replaced others, or may be loading again."""
        for record in self._since_start.values():
            if encoder == record.predecessor:
                return PREDECESSOR
            if encoder == record.successor:
                return SUCCESSOR
        if self.is_loading:
            for name, record in self._before_start.items():
                if encoder in record.loaded and name not in self._since_start:
                    return MAY_RUN
        return 0
