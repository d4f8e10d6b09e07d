"""Tracks the current version of each encoder name. This module does no I/O.

An invalidation makes one version current, after which features of other versions are no longer served. It carries a
Lamport timestamp (Lamport, "Time, Clocks, and the Ordering of Events", CACM 1978), so all nodes agree on the latest
invalidation regardless of delivery order and wall clocks.

A version that no node runs yet is *pending*. It becomes current, with its original timestamp, when the first node runs
it. Until then the running version is still served, so a mistyped version does no harm.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from ....protocol.errors import InvalidValue
from ....protocol.function_encoders import belongs_to_version
from ....protocol.keys import EncoderIdentity, without_fingerprint
from ....protocol.messages import ENCODERS_MAX
from .errors import StaleVersion, UnknownEncoder, format_names
from .refusals import RefusalLog, explain_refusal
from .registry import EncoderRegistry, Revision

COUNTER_MAX = 2**53


@dataclass(frozen=True, slots=True, order=True)
class VersionRecord:
    """An invalidation that makes `version` current. The greater record wins, compared by `counter` first."""

    counter: int
    version: str
    by: str = field(default="", compare=False)
    """The user that requested it, for the log."""


@dataclass(frozen=True, slots=True)
class InvalidationResult:
    """The effect of a user's invalidation on the node that received it."""

    version: str
    is_current: bool
    """False while no node runs that version."""
    dropped: int = 0
    """The number of entries that this node dropped."""
    still_serving: Mapping[str, int] = field(default_factory=dict)
    """While the version is pending, the local entry count of each encoder that is still served."""


class VersionTable:
    """Records the current and the pending version of each encoder name."""

    def __init__(self, revision: Revision, registry: EncoderRegistry) -> None:
        self.refusals = RefusalLog()
        self._revision = revision
        self._registry = registry
        self._current: dict[str, VersionRecord] = {}
        self._pending: dict[str, VersionRecord] = {}

    def current_version(self, name: str) -> str | None:
        """Return the current version of `name`, or None if it has never been invalidated."""
        return self._current[name].version if name in self._current else None

    def check_current(self, name: str, version: str, *, is_write: bool = False) -> None:
        """Raise `StaleVersion` if an invalidation has made another version of `name` current.

        With `is_write`, the refusal is also remembered, because that client's work is being lost.
        """
        current = self._current.get(name)
        if current is not None and not belongs_to_version(name, version, current.version):
            if is_write:
                self.refusals.record(name, version)
            raise StaleVersion(". ".join(explain_refusal(name, version, current.version)))

    def explain_refusals(self) -> list[tuple[str, str]]:
        """Return the reason and remedy for each version that is still refused, of local encoders and recent writes."""
        running = {own.name for own in self._registry.local if self.is_current(own)}
        versions = {own.name: own.version for own in self._registry.local if own.name not in running}
        explanations = []
        for name, version in (self.refusals.versions() | versions).items():
            current = self.current_version(name)
            if current is not None and not belongs_to_version(name, version, current):
                explanations.append(explain_refusal(name, version, current))
        return explanations

    def is_current(self, identity: EncoderIdentity) -> bool:
        """Return whether `identity` has the current version, or its name has never been invalidated."""
        current = self._current.get(identity.name)
        return current is None or belongs_to_version(identity.name, identity.version, current.version)

    def check_change(self, name: str, version: str, *, is_pending: bool) -> None:
        """Check that `version` of `name` can become current or pending.

        Raises:
            UnknownEncoder: If `version` has an unknown fingerprint suffix, which would invalidate all features.
            InvalidValue: If `ENCODERS_MAX` other names have a current version. Members would reject one more.
        """
        EncoderIdentity.declared(name, version)  # Validates the syntax.
        if not self._registry.find(name, version) and self._registry.find(name, without_fingerprint(version)):
            raise UnknownEncoder(
                f"{name}@{version}: this node does not know this encoder{self.known_encoders_hint(name)}"
            )
        _check_capacity(self._pending if is_pending else self._current, name, "pending" if is_pending else "current")

    def make_current(self, name: str, version: str, by: str = "", counter: int = 0) -> None:
        """Make `version` the current version of `name`, or raise the errors of `check_change`.

        `by` names the requester in logs. The record's timestamp is at least `counter`.
        """
        self.check_change(name, version, is_pending=False)
        self._current[name] = self._next_record(version, by, counter)
        self._pending.pop(name, None)
        self._revision.record_shared_change()

    def highest_counter(self) -> int:
        return max((record.counter for record in (*self._current.values(), *self._pending.values())), default=0)

    def _next_record(self, version: str, by: str, counter: int) -> VersionRecord:
        """Create a record whose Lamport timestamp follows all known ones. Members reject one above `COUNTER_MAX`."""
        return VersionRecord(min(max(self.highest_counter() + 1, counter), COUNTER_MAX), version, by)

    def merge_current(self, name: str, current: VersionRecord) -> bool:
        """Merge a peer's invalidation and return whether it was new. Raises `InvalidValue` if it is malformed."""
        if not self._merge(self._current, name, current):
            return False
        if name in self._pending and self._pending[name].counter <= current.counter:
            del self._pending[name]
        return True

    def _merge(self, table: dict[str, VersionRecord], name: str, record: VersionRecord) -> bool:
        """Store `record` in `table` if it is newer, and return whether it was stored.

        A full table evicts its oldest record, so nodes whose tables fill concurrently converge on the same records.
        """
        EncoderIdentity.declared(name, record.version)
        if not 0 < record.counter <= COUNTER_MAX:
            raise InvalidValue(f"invalidation counter {record.counter}: between 1 and {COUNTER_MAX}")
        if name not in table and len(table) >= ENCODERS_MAX:
            oldest = min(table, key=lambda key: (table[key], key))
            if (record, name) <= (table[oldest], oldest):
                return False
            del table[oldest]
        elif name in table and table[name] >= record:
            return False
        table[name] = record
        self._revision.record_shared_change()
        return True

    def make_pending(self, name: str, version: str, by: str = "", counter: int = 0) -> None:
        """Mark `version` of `name` as pending until a node runs it. See `make_current`."""
        self.check_change(name, version, is_pending=True)
        self._pending[name] = self._next_record(version, by, counter)
        self._revision.record_shared_change()

    def merge_pending(self, name: str, pending: VersionRecord) -> bool:
        """Merge a peer's pending version and return whether it was new. Raises `InvalidValue` if it is malformed."""
        current = self._current.get(name)
        is_superseded = current is not None and current.counter >= pending.counter
        return not is_superseded and self._merge(self._pending, name, pending)

    def promote(self, name: str) -> None:
        """Make the pending version of `name` current. Raises `KeyError` if there is none."""
        self._current[name] = self._pending.pop(name)
        self._revision.record_shared_change()

    def pending(self) -> dict[str, VersionRecord]:
        """Return the pending version of each name that has one."""
        return dict(sorted(self._pending.items()))

    def current(self) -> dict[str, VersionRecord]:
        """Return the latest invalidation of each name."""
        return dict(sorted(self._current.items()))

    def known_encoders_hint(self, name: str) -> str:
        """Return an error message suffix that lists the current encoders, or only those named `name` if any exist."""
        known = [known for known in self._registry.public() if self.is_current(known)]
        listed = [encoder for encoder in known if encoder.name == name] or known
        names = [*dict.fromkeys(filter(None, map(self._registry.public_name, listed)))]
        return f"; it knows {format_names(names)}" if names else ""


def _check_capacity(known: Mapping[str, VersionRecord], name: str, kind: str) -> None:
    """Raise `InvalidValue` if adding `name` would exceed the table's capacity."""
    if name not in known and len(known) >= ENCODERS_MAX:
        raise InvalidValue(f"{name}: {ENCODERS_MAX} other encoders have a {kind} version, which is the limit")
