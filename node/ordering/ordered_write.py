"""A stamped write, as nodes send it to each other and record it in the write log."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from enum import IntEnum
from typing import NamedTuple

from ...protocol import messages
from ...protocol.payload import STAMP_MAX
from .stamps import UNKNOWN_WRITER, make_dot

UNCHAINED = STAMP_MAX
"""The `previous` of a write that must not advance its receiver's `applied` vector.

A part of a write, a repeat of one and a backdated put use it. None of them proves that the receiver has all of a
writer's tombstones up to that stamp, and a node does not ask its peers for writes that it counts as applied.
"""

Link = tuple[int, int, int]
"""A write's place in its writer's sequence: the previous stamp, its own stamp and the writer ID."""


class OrderedWrite(NamedTuple):
    """A stamped put or delete."""

    names: Sequence[bytes]
    stamp: int
    previous: int
    """The same writer's previous stamp, or 0. It lets receivers detect gaps."""
    deleted_by: str | None = None
    """The user who requested a delete, for the log. None for a put."""
    writer: int = UNKNOWN_WRITER
    """The ID of the process that issued the stamp."""
    request: int = 0
    """The ID of the client's request, or 0."""

    @property
    def dot(self) -> int:
        return make_dot(self.stamp, self.writer)

    def to_message(self) -> messages.Apply:
        return messages.Apply(list(self.names), *self[1:])

    def part(self, names: Sequence[bytes]) -> OrderedWrite:
        """Return the write to only `names`. A node that applies a part must still receive the whole write."""
        return self if len(names) == len(self.names) else self._replace(names=names, previous=UNCHAINED)

    def overtaken_in(self, responses: Iterable[messages.Applied | None]) -> set[bytes]:
        """Return the names for which some of `responses` report a higher stamp than this write's."""
        overtaken: set[bytes] = set()
        for response in responses:
            if response is not None and response.stamp > self.stamp:
                overtaken.update(response.overtaken or self.names)
        return overtaken


class Change(IntEnum):
    """The kinds of table changes. These values are stored in the write log."""

    TOMBSTONE = 0
    OUTBOX_ADD = 1
    OUTBOX_REMOVE = 2
