"""Remembers which weights this device has loaded, and which replaced which. This module does no I/O.

An invalidation by fingerprint makes the members with other weights send their images to one that runs the selected
weights. That is right after a retraining, but returns wrong features if the two are unrelated models with the same file
name. Both cases look like two fingerprints of one version. The only evidence of a retraining is a device that ran one
and then the other, which is what this history records for `node/encoders/model_switch.py`.

The history also has the last identity of each spec, so that a node can resolve requests while its encoders load.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import msgspec

from ....common.bounded_dict import BoundedDict
from ....protocol.keys import EncoderIdentity
from ....protocol.messages import MAY_RUN, PREDECESSOR, SUCCESSOR

HISTORY_NAMES_MAX = 64
# These keep the file within the 256 KiB that 0.9.0 reads. Without a record, requests wait for the next load.
LAST_LOADS_MAX = 32
LAST_LOAD_BYTES_MAX = 4096


class LastLoad(msgspec.Struct, frozen=True):
    """The identity that `spec` had in `release` of edgecache, while its files were as in `snapshot`."""

    spec: str
    name: str
    version: str
    fingerprint: bytes
    release: str
    snapshot: str
    has_named_itself: bool
    follows_full_start: bool = False
    """Whether some start of the node has loaded all of its encoders since 0.9.0 last wrote the history.

    From then on, `list_names_without_specs` no longer guesses from the names that 0.9.0 recorded.
    """

    def __post_init__(self) -> None:
        self.to_identity()  # A damaged file must fail when it is read.

    def to_identity(self) -> EncoderIdentity:
        return EncoderIdentity(self.name, self.version, self.fingerprint)


class LoadRecord(msgspec.Struct, frozen=True):
    """The identity digests that a node last `loaded` under one name, and the latest replacement among them."""

    loaded: tuple[bytes, ...] = ()
    predecessor: bytes = b""
    successor: bytes = b""
    last_loads: tuple[LastLoad, ...] = ()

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
        self._before_start: dict[str, LoadRecord] = {}
        self._since_start: dict[str, LoadRecord] = {}
        self._last_loads: BoundedDict[str, LastLoad] = BoundedDict(LAST_LOADS_MAX)  # By spec.

    def restore(self, records: Mapping[str, LoadRecord]) -> None:
        for name, record in records.items():
            self._before_start[name] = msgspec.structs.replace(record, last_loads=())
            for load in record.last_loads:
                self._last_loads[load.spec] = load

    def find_last_load(self, spec: str) -> LastLoad | None:
        return self._last_loads.get(spec)

    def list_replaced(self, configured: Collection[str]) -> list[LastLoad]:
        """Return the last loads of the specs that are no longer `configured`."""
        return [load for load in self._last_loads.values() if load.spec not in configured]

    def list_names_without_specs(self, configured: Collection[str]) -> list[str]:
        """Return the latest names that 0.9.0 recorded, one for each `configured` spec that has not loaded since.

        That release did not record which spec had which name.
        """
        if self._has_had_full_start():
            return []
        explained = {load.name for load in self._last_loads.values()}
        names = [name for name in reversed(self._before_start) if name not in explained]
        return names[: sum(spec not in self._last_loads for spec in configured)]

    def _has_had_full_start(self) -> bool:
        return any(load.follows_full_start for load in self._last_loads.values())

    def record_load(self, load: LastLoad, configured: Collection[str]) -> bool:
        """Remember `load`, and return whether the history has changed.

        Once no encoder is loading, the loads of specs that are no longer `configured` are forgotten. Until then, they
        supply the names that a new spec may have (`recall_names`).
        """
        before = dict(self._last_loads)
        load = msgspec.structs.replace(load, follows_full_start=not self.is_loading or self._has_had_full_start())
        self._last_loads.pop(load.spec, None)
        for candidate in (load, msgspec.structs.replace(load, snapshot="")):
            if len(msgspec.json.encode(candidate)) <= LAST_LOAD_BYTES_MAX:
                self._last_loads[load.spec] = candidate
                break
        if not self.is_loading:
            for spec in set(self._last_loads).difference(configured):
                del self._last_loads[spec]
        return dict(self._last_loads) != before

    def record(self, local: Sequence[EncoderIdentity]) -> bool:
        """Record the encoders that have loaded since startup, even refused ones. Return whether the history changed."""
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
        for load in self._last_loads.values():
            record = records.get(load.name, LoadRecord())
            records[load.name] = msgspec.structs.replace(record, last_loads=(*record.last_loads, load))
        return dict(records)

    def survey_flags(self, encoder: bytes) -> int:
        """Return the `HasResult` flag that says what this device knows about the weights with this digest, or 0.

        `PREDECESSOR` means that other weights have replaced them here, and `SUCCESSOR` that they are the replacement.
        `MAY_RUN` means that they ran before the restart, and may be among the encoders that are still loading.
        """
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
