"""Detects when an interface may be attached to a different network even though its address is unchanged.

This can happen when a cable is plugged in, Wi-Fi reconnects or the device resumes from suspend.
"""

from __future__ import annotations

from pathlib import Path

from .. import system

_INTERFACES = Path("/sys/class/net")
SUSPEND_MIN_S = 5.0  # Shorter suspends are ignored.


class LinkMonitor:
    """Polls Linux's carrier counters and suspend time. On other systems it reports no changes."""

    def __init__(self, interfaces: Path = _INTERFACES) -> None:
        self._interfaces = interfaces
        self._carrier_changes: dict[str, int] = {}
        self._suspend_s = system.total_suspend_s()

    def poll_reconnected(self, interface: str) -> bool:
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
        before, self._carrier_changes[interface] = self._carrier_changes.get(interface, changes), changes
        return changes != before

    def poll_resumed(self) -> bool:
        """Return whether the device has resumed from suspend since the last call."""
        before, self._suspend_s = self._suspend_s, system.total_suspend_s()
        return self._suspend_s > before + SUSPEND_MIN_S
