"""Finds the clears that cover an encoder without a search of the tombstone table. This module does no I/O."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from ...protocol.keys import DIGEST_BYTES
from .tombstone_names import EVERY_IMAGE, NameKind, clear_name, kind_of

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity
    from .stamp_table import StampTable

ENCODERS_MAX = 1024


class ClearIndex:
    """The tombstones of clears, by encoder digest.

    A clear of all versions names an encoder only by a hash of its name, which a packed key does not contain. Such a
    clear therefore counts only for the encoders that have been passed to `register`.
    """

    def __init__(self, tombstones: StampTable) -> None:
        self.names: dict[bytes, bytes] = {}
        """The name of the tombstone that would clear all versions of each registered encoder."""
        self.stamps: dict[bytes, int] = {}
        """The stamp of the last clear of each encoder version that has been cleared on its own."""
        self._tombstones = tombstones
        self._unpruned: dict[bytes, None] = {}  # Cleared encoders that may still have older tombstones.

    def register(self, encoder: EncoderIdentity) -> None:
        """Remember the name of `encoder`. Beyond `ENCODERS_MAX`, the oldest name is forgotten."""
        self.names[encoder.digest] = clear_name(encoder.name)
        if len(self.names) > ENCODERS_MAX:
            del self.names[next(iter(self.names))]

    def encoders_under(self, name: bytes) -> list[bytes]:
        """Return the digests of the encoders that a clear of `name` covers."""
        if kind_of(name) is NameKind.ENCODER_VERSION:
            return [name[DIGEST_BYTES:]]
        return [encoder for encoder, cleared in self.names.items() if cleared == name]

    def is_part_of_clear(self, name: bytes, stamp: int) -> bool:
        """Return whether the clear of one version, (`name`, `stamp`), is covered by a clear of all its versions.

        Callers then skip it, so that the same entries are not swept or purged twice.
        """
        cleared = self.names.get(name[DIGEST_BYTES:])
        return cleared is not None and self._tombstones.get(cleared) >= stamp

    def refresh(self) -> None:
        """Read `stamps` from the table again, and schedule the pruning of what new clears cover."""
        stamps = {}
        for name, stamp in self._tombstones.rows_under(EVERY_IMAGE):
            if kind_of(name) is NameKind.IMAGE:
                continue
            encoder = name[DIGEST_BYTES:]
            stamps[encoder] = stamp
            if stamp != self.stamps.get(encoder):
                self._unpruned[encoder] = None
        self.stamps = stamps

    @property
    def needs_pruning(self) -> bool:
        return bool(self._unpruned)

    def prune(self) -> Iterator[None]:
        """Remove the tombstones of one encoder that its latest clear has made redundant. Yields between slices."""
        encoder = next(iter(self._unpruned))
        cleared = self.stamps.get(encoder, 0)
        for rows, _ in self._tombstones.scan(lambda stamps, _: stamps < cleared, suffix=encoder):
            for name, stamp, _ in rows:
                self._tombstones.discard(name, stamp)
            yield
        #   1. This pass starts to prune for a clear with stamp 20.
        #   2. Between two slices, another clear arrives with stamp 40.
        #   3. The tombstones between 20 and 40 remain, so the encoder needs another pass.
        # See `test_clear_during_the_pruning_for_an_earlier_one_is_pruned_too`.
        if self.stamps.get(encoder, 0) == cleared:
            del self._unpruned[encoder]
