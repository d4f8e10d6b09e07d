"""Progress: a request succeeds within `DEADLINE_S` while a reachable member or the cloud can serve it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from ..consistency.injector import DISK_RECOVERY_S, STOPS, FaultKind

if TYPE_CHECKING:
    from .site import Site

DEADLINE_S = 30.0  # The client's default timeout.
RECOVERY_S = 15.0  # After a fault has ended, the nodes get this long to find each other.
CLOUD_RECOVERY_S = 75.0  # The circuit breaker backs off for up to a minute.


class Sources:
    """Tells what could have served a request that `device` received at `started_at` and that ends now."""

    def __init__(self, site: Site, device: int, started_at: float) -> None:
        self._site = site
        self._device = device
        self._started_at = started_at
        self._since = started_at - RECOVERY_S
        self._reachable = [other for other in site.members if site.are_connected(device, other, self._since)]

    def can_encode(self) -> bool:
        for other in self._reachable:
            is_stalled = self._site.injector.find([FaultKind.STALLED_ENCODER], self._since, other)
            if self._site.encoders[other] is not None and not is_stalled:
                return True
        return False

    def can_write(self) -> bool:
        is_failing = self._site.injector.find([FaultKind.FAILING_DISK], self._since - DISK_RECOVERY_S, self._device)
        return self._device in self._reachable and not is_failing

    def can_read(self, key: bytes, held_since: Mapping[int, float]) -> bool:
        """Return whether a reachable member has had `key` for long enough to be found."""
        holders = [other for other in self._reachable if other in held_since and held_since[other] <= self._since]
        return any(key in self._site.nodes[other].store and self._has_open_disk(other) for other in holders)

    def can_download(self) -> bool:
        is_down = self._site.injector.find([FaultKind.CLOUD_OUTAGE], self._started_at - CLOUD_RECOVERY_S)
        return self._device in self._reachable and self._site.fleet.uses_cloud(self._device) and not is_down

    def _has_open_disk(self, device: int) -> bool:
        """Return False if `device` may have started on a failing disk, which it then cannot read."""
        injector = self._site.injector
        failures = injector.find([FaultKind.FAILING_DISK], self._since - DISK_RECOVERY_S, device)
        return not any(injector.find(STOPS, failure.started_at, device) for failure in failures)
