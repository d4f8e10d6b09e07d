"""Bundles a node's encoder state: `EncoderRegistry`, `VersionTable`, `EncoderResolver` and `EditedFunctions`."""

from __future__ import annotations

from collections.abc import Callable

from .edited_functions import EditedFunctions
from .registry import EncoderRegistry, Revision
from .resolver import EncoderResolver
from .version_table import VersionTable


class Versions:
    """Groups a node's encoder registry, version table and resolver."""

    def __init__(self, count_entries: Callable[[bytes], int]) -> None:
        """Create the state. `count_entries(digest)` returns the number of local entries of an encoder."""
        self.revision = Revision()
        self.registry = EncoderRegistry(self.revision, count_entries)
        self.table = VersionTable(self.revision, self.registry)
        self.resolver = EncoderResolver(self.revision, self.registry, self.table)
        self.edits = EditedFunctions(self.revision)
