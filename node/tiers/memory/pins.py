"""Hazard pointers that prevent the reuse of slots while clients read them in shared memory.

A client writes a pin to its own page, issues a memory fence and checks that the entry is unchanged. The node removes
the entry from the index, issues a fence and checks the pins before reusing the slot. At least one side therefore sees
the other's write. A client that loses the race sees a changed entry and does not use the data.

A pin is one word containing the payload's offset and size in units of 64 bytes. This lets the node measure how much a
client has pinned and distinguish the current payload from an earlier one at the same offset.
"""

from __future__ import annotations

from ....protocol import native
from ....protocol.shared_memory import BUDGET_WORD, PINS, PINS_WORD, pinned_bytes

PINNED_SHARE = 1 / 4
"""The fraction of the capacity that all clients combined may pin."""


class PinTable:
    """Tracks the pins and pin budgets of shared-memory clients."""

    def __init__(self, capacity_bytes: int) -> None:
        self._available_bytes = int(PINNED_SHARE * capacity_bytes)
        self.clients: dict[object, tuple[memoryview, int]] = {}
        """Each client's page and its pin budget in bytes."""

    def register(self, client: object, page: memoryview) -> None:
        """Grant `client` half of the remaining pin budget. It writes its pins to `page` as u64 words.

        Does nothing if the client is already registered or the C extension is missing.
        """
        if client not in self.clients and native.is_built:  # Memory fences require the C extension.
            budget = self._available_bytes // 2
            self._available_bytes -= budget
            self.clients[client] = page, budget
            page[BUDGET_WORD] = budget

    def unregister(self, client: object) -> None:
        """Drop a client's pins and reclaim its budget."""
        _, budget = self.clients.pop(client, (None, 0))
        self._available_bytes += budget

    def snapshot(self) -> set[int]:
        """Return all current pins, ignoring those that exceed a client's budget."""
        native.fence()
        pins = set()
        for page, budget in self.clients.values():
            for pin in filter(None, page[PINS_WORD : PINS_WORD + PINS].tolist()):
                budget -= pinned_bytes(pin)
                if budget < 0:
                    break
                pins.add(pin)
        return pins
