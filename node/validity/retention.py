"""Decides when entries expire under `--max-age`.

An entry carries its creation time in its header, so copying it never resets its age. Ages are measured on a cluster
clock that never goes back. It is the maximum of the wall clock, the peers' clocks, and its own last value plus the
elapsed time. A wrong wall clock can therefore shorten an entry's life, but it cannot stop the entry from aging.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable

from ...protocol.messages import TIME_S_MAX, ClusterTime

SWEEPS_PER_AGE = 100
PLAUSIBLE_FROM_S = 1_735_689_600  # 2025. An earlier wall clock has not been set.
PLAUSIBLE_UNTIL_S = 3_786_912_000  # 2090, which leaves 16 years before the header's 32 bits run out.


def uptime_s() -> float:
    """Return monotonic time that includes suspension, where the platform provides it."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class Retention:
    """One node's age limit and cluster clock. Nothing expires if `max_age_s` is None."""

    def __init__(
        self,
        max_age_s: float | None = None,
        wall: Callable[[], float] = time.time,
        uptime: Callable[[], float] = uptime_s,
    ) -> None:
        self.max_age_s = max_age_s
        self.sweep_every_s = math.inf if max_age_s is None else max_age_s / SWEEPS_PER_AGE
        self.wall = wall
        self._uptime = uptime
        self._offset_s = 1 - uptime()
        self._valid_from_s = 0.0  # Entries created before this have an unknown age.
        self._is_starting = False

    def now(self) -> float:
        """Return the cluster time in Unix seconds."""
        if (wall_s := self.wall()) < PLAUSIBLE_UNTIL_S:
            self.observe(wall_s)
        return min(self._uptime() + self._offset_s, TIME_S_MAX)

    def observe(self, time_s: float) -> None:
        """Advance the cluster clock to at least `time_s`."""
        self._offset_s = max(self._offset_s, time_s - self._uptime())

    def creation_time(self) -> int:
        """Return the creation time for a new entry, or 0 if there is no age limit."""
        return 0 if self.max_age_s is None else int(self.now())

    def is_expired(self, created_s: int) -> bool:
        """Return whether an entry is too old or has no known age.

        Hits do not check the time, so an entry expires two sweeps before it reaches the limit.
        """
        if self.max_age_s is None:
            return False
        if not created_s or (created_s < self._valid_from_s and not self._is_starting):
            return True
        return self.now() - created_s >= self.max_age_s - 2 * self.sweep_every_s

    def oldest_valid_s(self) -> float:
        """Return a creation time after which no entry has expired yet. Requires an age limit."""
        assert self.max_age_s is not None
        return max(self._valid_from_s, self.now() - self.max_age_s + 2 * self.sweep_every_s)

    def is_postdated(self, created_s: int) -> bool:
        """Return whether an entry claims to be from the future, so that its age is unknown."""
        return self.max_age_s is not None and created_s > self.now() + self.sweep_every_s

    def reading(self) -> ClusterTime | None:
        """Return the cluster clock in the form that is saved and sent to peers, or None without an age limit."""
        return None if self.max_age_s is None else ClusterTime(self.now(), self._valid_from_s)

    def restore(self, saved: ClusterTime, saved_wall_s: float) -> None:
        """Resume from the cluster time that the previous process `saved` at the wall time `saved_wall_s`.

        If the downtime is unknown, stored entries expire at `finish_startup` unless a peer supplies the time first.
        """
        self._is_starting = True
        if PLAUSIBLE_FROM_S <= saved_wall_s <= (wall_s := self.wall()) < PLAUSIBLE_UNTIL_S:
            self.observe(saved.now_s + wall_s - saved_wall_s)
            self._valid_from_s = saved.valid_from_s
        elif self.wall() >= max(saved.now_s, PLAUSIBLE_FROM_S) and self.wall() < PLAUSIBLE_UNTIL_S:
            self._valid_from_s = saved.valid_from_s  # The wall clock was unset and has been set since.
        else:
            self._valid_from_s = min(math.floor(saved.now_s) + 1, TIME_S_MAX)
            self.observe(self._valid_from_s)

    def merge(self, peer: ClusterTime | None) -> None:
        """Adopt a peer's clock if it is ahead. A peer that kept running also knows how long this node was off."""
        if peer is not None and self.max_age_s is not None:
            if self._is_starting and peer.now_s >= self._valid_from_s:
                self._valid_from_s = min(self._valid_from_s, peer.valid_from_s)
            self.observe(peer.now_s)

    def finish_startup(self) -> None:
        """Stop waiting for a peer to supply the time."""
        self._is_starting = False
