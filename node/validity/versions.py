"""Knows the cluster's encoders, which one a request means, and which version of each is current. Pure.

A request may name an encoder and version, or leave either out; `resolve` finds the one identity that it means, or
raises an error that names the possible ones. A node learns identities from its own encoder, from features that users
put, and from peers. It forgets an encoder that no node runs and of which no node has features.

An invalidation makes one version of a name current; features of other versions are then no longer answered. Its counter
is one above the highest seen (Lamport, "Time, Clocks, and the Ordering of Events", CACM 1978), so that all nodes agree
on the last one, in whatever order they hear of them and whatever their clocks say.

A version that no node runs yet is *coming*: it becomes current, with the counter that it has, when the first node runs
it. Until then the features of the running version are answered, so that a mistyped version costs nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from ...protocol.keys import (
    EncoderIdentity,
)
from .encoder_registry import EncoderRegistry, Revision
from .encoder_resolver import EncoderResolver
from .version_table import VersionTable

if TYPE_CHECKING:
    pass


class Versions:
    """Groups a node's encoder registry, version table and resolver."""

    def __init__(self, own: EncoderIdentity | None = None, held: Callable[[bytes], int] = lambda encoder: 0) -> None:
        """`held(digest)`: how many features this node has of the encoder with that digest."""
        self.revision = Revision()
        self.registry = EncoderRegistry(self.revision, held)
        self.table = VersionTable(self.revision, self.registry)
        self.resolver = EncoderResolver(self.registry, self.table)
        if own is not None:
            self.registry.use(own)
