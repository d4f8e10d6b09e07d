"""Decides whether the disk may serve an entry. Deletes always reach the disk.

    OPENING -> OPEN      The disk has loaded, and its entries have been checked against what the node missed.
    OPENING -> FAILED    The disk could not be loaded. The node carries on without its entries.
    FAILED  -> OPENING   A retry has loaded the disk, whose entries must now be checked.

Only `PersistentState` changes the state, and only `Expiry` withholds entries. Neither can undo the other's decision.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from enum import Enum, auto
from typing import TYPE_CHECKING

from ...compat import aio

if TYPE_CHECKING:
    from ...protocol.payload import EntryVersion
    from .tier import DiskTier


class DiskState(Enum):
    OPENING = auto()
    """The disk may hold deleted entries. Durable puts wait, and reads wait or are inconclusive."""
    FAILED = auto()
    """Reads do not wait. They miss, because a retry may load unchecked entries at any moment."""
    OPEN = auto()
    """The disk serves the entries that are not withheld. A node without a disk is always in this state."""


class DiskGate:
    """Holds the state of a node's disk tier. It is open until `start_opening` is called."""

    def __init__(self, tier: DiskTier | None) -> None:
        self.tier = tier
        """The disk tier even if it is switched off. Use it to delete and to inspect entries, never to serve them."""
        self.is_switched_off = tier is not None and not tier.capacity_bytes
        self.is_restored = asyncio.Event()
        """Set once `open` or `fail` has been called, which ends the node's startup."""
        self._state = DiskState.OPEN
        self._readable = asyncio.Event()
        self._readable.set()
        self._is_withheld: Callable[[EntryVersion], bool] | None = None

    def start_opening(self) -> None:
        self._state = DiskState.OPENING
        self._readable.clear()

    def fail(self) -> None:
        self._finish_opening(DiskState.FAILED)

    def open(self) -> None:
        self._finish_opening(DiskState.OPEN)

    def _finish_opening(self, state: DiskState) -> None:
        self._state = state
        self._readable.set()
        self.is_restored.set()

    def withhold(self, is_withheld: Callable[[EntryVersion], bool]) -> None:
        """Keep the entries that `is_withheld` selects, but do not serve them until `release` is called."""
        self._is_withheld = is_withheld

    def release(self) -> None:
        self._is_withheld = None

    @property
    def is_readable(self) -> bool:
        """Whether lookups may use the disk without waiting."""
        return self._readable.is_set()

    async def wait_until_readable(self, timeout_s: float | None) -> bool:
        """Wait until `is_readable` is true. Returns False on timeout."""
        try:
            await aio.wait_for(self._readable.wait(), timeout_s)
        except TimeoutError:
            return False
        return True

    @property
    def is_checked(self) -> bool:
        """Whether the entries that the previous process left on disk have been validated or hidden."""
        return self._state is DiskState.OPEN

    @property
    def has_failed(self) -> bool:
        return self._state is DiskState.FAILED

    @property
    def is_withholding(self) -> bool:
        """Whether `withholds` may be true for any entry."""
        return self._is_withheld is not None or self.has_failed

    def withholds(self, entry_version: EntryVersion) -> bool:
        """Return whether an entry must be kept, but not served."""
        return self.has_failed or (self._is_withheld is not None and self._is_withheld(entry_version))

    @property
    def switched_off_count(self) -> int:
        """The number of entries on a disk that is switched off."""
        return len(self.tier) if self.tier is not None and self.is_switched_off else 0
