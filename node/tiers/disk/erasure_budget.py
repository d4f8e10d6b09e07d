"""Limits the erasure between syncs. Unsynced writes wait in an SD card's queue, ahead of other programs' syncs."""

from __future__ import annotations

from collections.abc import Iterable

from .records import HEADER_BYTES
from .slots import SlotLocation, SlotTable

# A card of class A1 writes 10 MB or 500 scattered pages per second, so a step takes it about 0.06 s.
# With twice that, a sync on ext4, which waits for several steps, took up to 0.6 s.
STEP_BYTES = 512 * 1024
BLOCK_BYTES = 16 * 1024


class ErasureBudget:
    """Counts the blocks that one step of an erasure writes to. A write costs a whole block, however small it is."""

    def __init__(self, slots: SlotTable) -> None:
        self._slots = slots
        self._blocks: set[tuple[int, int]] = set()

    @property
    def is_spent(self) -> bool:
        return len(self._blocks) * BLOCK_BYTES >= STEP_BYTES

    def charge_header(self, location: SlotLocation) -> None:
        self._charge(location, HEADER_BYTES)

    def take_slots(self, locations: Iterable[SlotLocation]) -> list[SlotLocation]:
        """Charge for whole slots until the budget is spent, and return them. The first slot is always taken."""
        taken = []
        for location in locations:
            taken.append(location)
            self._charge(location, self._slots.layout(location.segment).slot_bytes)
            if self.is_spent:
                break
        return taken

    def _charge(self, location: SlotLocation, nbytes: int) -> None:
        offset = self._slots.layout(location.segment).offset(location.slot)
        for block in range(offset // BLOCK_BYTES, (offset + nbytes - 1) // BLOCK_BYTES + 1):
            self._blocks.add((location.segment, block))
