"""Decides which writes a node could have missed. This module does no I/O.

A *history* is the sequence of writes in one cluster, and has a random ID. A node starts with a history of its own and
adopts that of the cluster which it joins. Each writer belongs to one history. The tombstones that were discarded in a
history which a node was never part of say nothing about that node's entries.
"""

from __future__ import annotations

import random
from collections.abc import Container, Sequence
from typing import NamedTuple

from ...protocol.messages import HISTORIES_MAX
from .stamps import pack_writers, unpack_writers

# Older releases name no history. A node that has run one, or has had one as a peer, is part of this one.
OLDER_RELEASES = 0
_FOREIGN = 1  # The history of an older release that was a stranger. No node is part of it.


class Standing(NamedTuple):
    """The rank of a node's history. When two nodes meet, both adopt the history with the higher rank."""

    companions: int
    """The connected peers that share it, so that a device adopts the history of a cluster."""
    is_shared: bool
    """Whether the other node has been part of it before."""
    has_writes: bool
    seclusion: int
    """Minus the number of peers that the node remembers. Of two lone devices, the one that travels knows more."""
    id: int


class History:
    """The histories that one node has been part of, and the history of each writer that it knows."""

    def __init__(self, rng: random.Random) -> None:
        self.ids = [_FOREIGN + 1 + rng.getrandbits(52)]
        """The last is the current one."""
        self.changes = 0
        self._origins: dict[int, int] = {}

    @property
    def current(self) -> int:
        return self.ids[-1]

    def adopt(self, history: int) -> None:
        """Make `history` the current one."""
        self.ids = [*(each for each in self.ids if each != history), history][-HISTORIES_MAX:]
        self.changes += 1

    def include(self, history: int) -> None:
        """Count this node as part of `history`, without making it the current one."""
        if history not in self.ids:
            self.ids = [history, *self.ids[1 - HISTORIES_MAX :]]
            self.changes += 1

    def assign(self, writer: int, history: int | None = None) -> None:
        """Record the history of `writer`, by default the current one, unless it has one."""
        if writer not in self._origins:
            self._origins[writer] = self.current if history is None else history
            self.changes += 1

    def concerns(self, writer: int, *, is_from_stranger: bool) -> bool:
        """Return whether this node should have received the writes of `writer`, which a peer has just reported.

        A stranger is a peer that this node has never met and has no write in common with.
        """
        if writer not in self._origins and OLDER_RELEASES in self.ids and is_from_stranger:
            self.assign(writer, _FOREIGN)
        return self._origins.get(writer, OLDER_RELEASES) in self.ids

    def pack_origins(self, writers: Container[int | None]) -> dict[int, bytes]:
        """Forget all but `writers`, and return those of the `HISTORIES_MAX` most recent histories."""
        self._origins = {writer: history for writer, history in self._origins.items() if writer in writers}
        grouped: dict[int, list[int]] = {}
        for writer, history in reversed(self._origins.items()):
            grouped.setdefault(history, []).append(writer)
        return {history: pack_writers(group) for history, group in list(grouped.items())[:HISTORIES_MAX]}

    def merge_origins(self, origins: dict[int, bytes]) -> None:
        """Merge the result of another node's `pack_origins`."""
        for history, writers in reversed(origins.items()):
            for writer in unpack_writers(writers):
                self.assign(writer, history)

    def has_met(self, ids: Sequence[int]) -> bool:
        """Return whether a peer that has been part of the histories `ids` shares one with this node."""
        return any(each in self.ids for each in ids if each != OLDER_RELEASES)
