"""Applies invalidations."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...protocol.errors import InvalidValue
from ...protocol.keys import (
    EncoderIdentity,
    without_fingerprint,
)
from .encoder_registry import IDENTITIES_MAX, EncoderRegistry, Revision
from .errors import AnotherVersionIsCurrent, UnknownEncoder, format_names

if TYPE_CHECKING:
    pass

COUNTER_MAX = 2**53


@dataclass(frozen=True, slots=True, order=True)
class Current:
    """An invalidation: `version` is the current one. Of two, the greater wins, by `counter` first."""

    counter: int
    version: str
    by: str = field(default="", compare=False)
    """The user that requested it, for the log."""


@dataclass(frozen=True, slots=True)
class Invalidated:
    """The effect of a user's invalidation on the node that received it."""

    version: str
    is_current: bool
    """False while no node runs that version."""
    forgotten: int = 0
    """How many entries this node dropped."""
    of_use: Mapping[str, int] = field(default_factory=dict)
    """Until the version is current: the encoders whose features still answer requests, and how many this node has."""


class VersionTable:
    """Records the current and the pending version of each encoder name."""

    def __init__(self, revision: Revision, registry: EncoderRegistry) -> None:
        self._revision = revision
        self._registry = registry
        self._current: dict[str, Current] = {}
        self._coming: dict[str, Current] = {}

    def current_version(self, name: str) -> str | None:
        """Return the current version of `name`, or None if it has never been invalidated."""
        return self._current[name].version if name in self._current else None

    def check_current(self, name: str, version: str) -> None:
        """Raise AnotherVersionIsCurrent when an invalidation has made another version of `name` current."""
        current = self._current.get(name)
        if current is not None and current.version != version:
            raise AnotherVersionIsCurrent(f"{name}: requested version {version}, but {current.version} is current")

    def is_current(self, identity: EncoderIdentity) -> bool:
        """Whether features of `identity` may be answered and kept."""
        current = self._current.get(identity.name)
        return current is None or current.version == identity.version

    def make_current(self, name: str, version: str, by: str = "") -> None:
        """Make `version` of `name` current for a user.

        UnknownEncoder if `version` has digits of an unknown fingerprint: that would outdate all existing features.
        InvalidValue if `IDENTITIES_MAX` other names have a current version: members would refuse one more.
        """
        self._check_spelling(name, version)
        _check_room(self._current, name, "current")
        self._current[name] = self._next(version, by)
        self._coming.pop(name, None)
        self._revision.record_shared_change()

    def _check_spelling(self, name: str, version: str) -> None:
        EncoderIdentity.declared(name, version)  # refuses what cannot be a name or a version
        if not self._registry.of_version(name, version) and self._registry.of_version(
            name, without_fingerprint(version)
        ):
            raise UnknownEncoder(
                f"{name}@{version}: this node has not heard of this encoder{self.known_encoders_hint(name)}"
            )

    def _next(self, version: str, by: str) -> Current:
        highest = max((one.counter for one in (*self._current.values(), *self._coming.values())), default=0)
        return Current(min(highest + 1, COUNTER_MAX), version, by)  # members refuse higher counters

    def hear_current(self, name: str, current: Current) -> bool:
        """A peer announces an invalidation; False if that is no news. InvalidValue if no correct node would send it."""
        if not self._take_over(self._current, name, current):
            return False
        if name in self._coming and self._coming[name].counter <= current.counter:
            del self._coming[name]
        return True

    def _take_over(self, known: dict[str, Current], name: str, heard: Current) -> bool:
        """Keep what a peer says of `name` if it is news, in place of the oldest entry if the table is full.

        Users may fill it on two nodes at the same moment: all nodes then keep the same, the latest.
        """
        EncoderIdentity.declared(name, heard.version)
        if not 0 < heard.counter <= COUNTER_MAX:
            raise InvalidValue(f"invalidation counter {heard.counter}: between 1 and {COUNTER_MAX}")
        if name not in known and len(known) >= IDENTITIES_MAX:
            oldest = min(known, key=lambda one: (known[one], one))
            if (heard, name) <= (known[oldest], oldest):
                return False
            del known[oldest]
        elif name in known and known[name] >= heard:
            return False
        known[name] = heard
        self._revision.record_shared_change()
        return True

    def announce(self, name: str, version: str, by: str = "") -> None:
        """Make `version` of `name` current for a user when a node runs it. Raises what `make_current` raises."""
        self._check_spelling(name, version)
        _check_room(self._coming, name, "coming")
        self._coming[name] = self._next(version, by)
        self._revision.record_shared_change()

    def hear_coming(self, name: str, coming: Current) -> bool:
        """A peer says that a version is coming; False if that is no news. InvalidValue as for `hear_current`."""
        current = self._current.get(name)
        is_over = current is not None and current.counter >= coming.counter
        return not is_over and self._take_over(self._coming, name, coming)

    def has_come(self, name: str) -> None:
        """A node runs the coming version of `name`: make it current."""
        self._current[name] = self._coming.pop(name)
        self._revision.record_shared_change()

    def coming(self) -> dict[str, Current]:
        """The coming version of each name that has one."""
        return dict(sorted(self._coming.items()))

    def current(self) -> dict[str, Current]:
        """The latest invalidation of each name."""
        return dict(sorted(self._current.items()))

    def known_encoders_hint(self, name: str) -> str:
        """The end of an error message about an unknown encoder: the encoders that this node knows."""
        known = [known for known in self._registry.known() if self.is_current(known)]
        shown = [self._registry.shown(one) for one in known if one.name == name] or [
            self._registry.shown(one) for one in known
        ]
        return f"; it knows {format_names(shown)}" if shown else ""


def _check_room(known: Mapping[str, Current], name: str, kind: str) -> None:
    if name not in known and len(known) >= IDENTITIES_MAX:
        raise InvalidValue(f"{name}: {IDENTITIES_MAX} other encoders have a {kind} version, and no more may")
