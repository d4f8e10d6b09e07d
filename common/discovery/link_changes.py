"""Detects when an interface may be attached to a different network even though its address is unchanged.

This can happen when a cable is plugged in, Wi-Fi reconnects or the device resumes from suspend.
"""

from __future__ import annotations

import time
from pathlib import Path

_INTERFACES = Path("/sys/class/net")
SLEPT_S = 5.0  # Shorter suspends are ignored.


class LinkChanges:
    """Polls Linux's carrier counters and suspend time. On other systems it reports no changes."""

    def __init__(self, interfaces: Path = _INTERFACES) -> None:
        self._interfaces = interfaces
        self._seen: dict[str, int] = {}
        self._slept_s = _slept_s()

    def since(self, interface: str) -> bool:
        """Return whether `interface` has regained its carrier since the last call.

        Returns False on the first call and while the link is down.
        """
        try:
            directory = self._interfaces / interface
            if (directory / "carrier").read_text().strip() != "1":
                return False
            changes = int((directory / "carrier_changes").read_text())
        except (OSError, ValueError):  # The interface was just removed or is disabled.
            return False
        before, self._seen[interface] = self._seen.get(interface, changes), changes
        return changes != before

    def has_slept(self) -> bool:
        """Return whether the device has resumed from suspend since the last call."""
        before, self._slept_s = self._slept_s, _slept_s()
        return self._slept_s > before + SLEPT_S


def _slept_s() -> float:
    """Return the total time spent in suspend, which CLOCK_BOOTTIME includes and CLOCK_MONOTONIC does not."""
    if not hasattr(time, "CLOCK_BOOTTIME"):
        return 0.0
    return time.clock_gettime(time.CLOCK_BOOTTIME) - time.clock_gettime(time.CLOCK_MONOTONIC)
