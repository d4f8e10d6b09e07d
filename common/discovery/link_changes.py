"""Notices when an interface may lead to another network although its address is the same.

This happens when a cable is plugged in, when Wi-Fi comes back, and when the device has slept.
"""

from __future__ import annotations

import time
from pathlib import Path

_INTERFACES = Path("/sys/class/net")
SLEPT_S = 5.0  # a shorter sleep does not matter


class LinkChanges:
    """Reads the counters that Linux keeps for each interface's link; on other systems it reports no changes."""

    def __init__(self, interfaces: Path = _INTERFACES) -> None:
        self._interfaces = interfaces
        self._seen: dict[str, int] = {}
        self._slept_s = _slept_s()

    def since(self, interface: str) -> bool:
        """Whether the link of `interface` has come back since the last call; False at the first call and while down."""
        try:
            directory = self._interfaces / interface
            if (directory / "carrier").read_text().strip() != "1":
                return False
            changes = int((directory / "carrier_changes").read_text())
        except (OSError, ValueError):  # the interface has just gone, or is switched off
            return False
        before, self._seen[interface] = self._seen.get(interface, changes), changes
        return changes != before

    def has_slept(self) -> bool:
        """Whether the device has slept since the last call."""
        before, self._slept_s = self._slept_s, _slept_s()
        return self._slept_s > before + SLEPT_S


def _slept_s() -> float:
    """How long the device has slept in total: one of the two clocks continues during sleep, the other does not."""
    if not hasattr(time, "CLOCK_BOOTTIME"):
        return 0.0
    return time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)
