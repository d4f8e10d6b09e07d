"""Keeps a listing from omitting a key that is overwritten while the listing runs. This module does no I/O.

1. A replica responds to a listing with the current value of a key.
2. The key is overwritten, and the tombstone arrives here before the last member has responded.
3. The only copy in the responses is now superseded, although the key has had a value throughout.

See `test_entry_that_is_overwritten_after_its_holder_responded_is_listed`.

A listing therefore compares copies with a `Snapshot`, which disregards the puts that arrive from their coordinators
while it is open. Deletes apply at once. A put that arrives through a sync also applies at once, because it may have
been acknowledged long before the listing began. `Snapshot.freeze` makes an exception to that last rule.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from ...protocol.keys import DIGEST_BYTES
from ...protocol.listing import POSITION_END, position_of
from .stamps import DELETES

if TYPE_CHECKING:
    from ...protocol.keys import FeatureKey
    from .ordered_write import Link, OrderedWrite
    from .stamp_table import Tombstone
    from .write_order import WriteOrder

# How many written keys a snapshot tracks, at about 300 bytes each. A page of a listing has fewer features and labels
# than this, so only a snapshot that watches a whole range of listing positions can reach the limit.
KEYS_MAX = 4096


class _Overwrite(NamedTuple):
    """The stamp that a key had before the puts that a snapshot disregards, and the stamp of the last of them."""

    before: int
    after: int


class Snapshot:
    """A context in which the puts to the packed keys that `is_wanted` selects supersede nothing."""

    def __init__(self, order: WriteOrder, is_wanted: Callable[[bytes], bool]) -> None:
        self.written: set[bytes] = set()
        """The wanted keys that have been put while the snapshot was open, including puts learned through a sync."""
        self.stop = POSITION_END
        """The listing position from which puts are not tracked. It moves down when `written` exceeds `KEYS_MAX`."""
        self._order = order
        self._is_wanted = is_wanted
        self._overwrites: dict[bytes, _Overwrite] = {}
        self._frozen: dict[bytes, int] = {}

    def __enter__(self) -> Snapshot:
        self._order.put_listeners.append(self._before_put)
        self._order.record_listeners.append(self._on_recorded)
        return self

    def __exit__(self, *exception: object) -> None:
        self._order.put_listeners.remove(self._before_put)
        self._order.record_listeners.remove(self._on_recorded)

    def freeze(self, keys: Iterable[bytes]) -> None:
        """Disregard all later puts to the packed `keys`, even those that arrive through a sync.

        A listing calls this before it repeats a query. A long sync could otherwise supersede another of its rows during
        each repetition.
        """
        self._frozen = {key: self.stamp_of_packed(key) for key in keys}

    def stamp_of(self, key: FeatureKey) -> int:
        """Return the lowest stamp that a copy of `key` may have."""
        stamp = self._order.stamp_of(key)
        return self._rewind(key.packed, stamp) if self._overwrites or self._frozen else stamp

    def stamp_of_packed(self, key: bytes) -> int:
        stamp = self._order.stamp_of_packed(key)
        return self._rewind(key, stamp) if self._overwrites or self._frozen else stamp

    def _rewind(self, key: bytes, stamp: int) -> int:
        """Return the stamp that `key` would have without the disregarded puts. `stamp` is its actual one."""
        if key in self._frozen and self._order.is_overwritten(key, self._frozen[key]):
            return self._frozen[key]
        overwrite = self._overwrites.get(key)
        if overwrite is None or stamp > overwrite.after:
            return stamp
        return overwrite.before

    def _before_put(self, write: OrderedWrite) -> None:
        for key in write.names:
            if not self._is_tracked(key):
                continue
            stamp = self._order.stamp_of_packed(key)
            if stamp < write.stamp:
                self._overwrites[key] = _Overwrite(self._rewind(key, stamp), write.stamp)
                self._add(key)

    def _on_recorded(self, tombstones: Sequence[Tombstone], link: Link | None) -> None:
        for name, _, writer in tombstones:
            if not writer & DELETES and self._is_tracked(name):
                self._add(name)

    def _is_tracked(self, key: bytes) -> bool:
        return self._is_wanted(key) and _position_of(key) < self.stop

    def _add(self, key: bytes) -> None:
        self.written.add(key)
        if len(self.written) > KEYS_MAX:
            self.stop = sorted(map(_position_of, self.written))[KEYS_MAX // 2]
            self.written = set(filter(self._is_tracked, self.written))
            self._overwrites = {name: each for name, each in self._overwrites.items() if name in self.written}


def _position_of(key: bytes) -> int:
    return position_of(key[:DIGEST_BYTES])
