"""Decides when entries expire under `--max-age`.

An entry carries its creation time in its header, so copying it never resets its age. Ages are measured on a cluster
clock that never goes back. It is the maximum of the wall clock, the peers' clocks, and its own last value plus the
elapsed time. A wrong wall clock can therefore shorten an entry's life, but it cannot stop the entry from aging.

After a restart with an unset or earlier wall clock, the downtime is unknown. The cluster clock then gives only a lower
bound on the age of older entries, which are withheld until the wall clock is set or a peer supplies the time.

An entry that was stored without the flag is *undated*: its creation time is 0. Each node counts the age of such entries
from when it last turned the flag on, which its write log remembers.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable

from ...protocol.messages import TIME_S_MAX, ClusterTime

UNDATED = 0  # The creation time of an entry that was stored without an age limit.
SWEEPS_PER_AGE = 100
PLAUSIBLE_FROM_S = 1_735_689_600  # 2025. An earlier wall clock has not been set.
PLAUSIBLE_UNTIL_S = 3_786_912_000  # 2090, which leaves 16 years before the header's 32 bits run out.
JUMP_S = 1.0  # Smaller steps are within the precision of creation times.
DRIFT = 1e-4  # The rates of two ordinary crystals differ by less than this.

_log = logging.getLogger(__name__)


def uptime_s() -> float:
    """Return monotonic time that includes suspension, where the platform provides it."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class AgeLimit:
    """One node's age limit and cluster clock. Nothing expires if `max_age_s` is None."""

    def __init__(
        self,
        max_age_s: float | None,
        wall: Callable[[], float] = time.time,
        uptime: Callable[[], float] = uptime_s,
    ) -> None:
        self.max_age_s = max_age_s
        self.sweep_every_s = math.inf if max_age_s is None else max_age_s / SWEEPS_PER_AGE
        self.wall = wall
        self._uptime = uptime
        self.withheld_before_s = 0.0
        """Entries created before this time have an unknown age."""
        self._started_s = uptime()
        self._offset_s = (max(wall_s, 1) if (wall_s := wall()) < PLAUSIBLE_UNTIL_S else 1) - self._started_s
        # The offset that this node arrived at by itself. `_knows_downtime` uses it to tell a peer that knows the time
        # from one that has only adopted this node's clock.
        self._own_offset_s = self._offset_s
        # The cluster time and wall time that the previous process saved. They are kept until the wall clock shows how
        # long this node was off.
        self._saved: tuple[ClusterTime, float] | None = None
        self._is_starting = False
        self._enabled_at_s: float | None = None  # Known only if an earlier process saved it with a clock that was set.
        self._enabled_uptime_s = self._started_s

    def now(self) -> float:
        """Return the cluster time in Unix seconds."""
        if (wall_s := self.wall()) < PLAUSIBLE_UNTIL_S:
            if self._saved is not None and (resumed := self._resume(*self._saved, wall_s)) is not None:
                self._saved, self.withheld_before_s, wall_s = None, 0.0, max(wall_s, resumed.now_s)
            self.observe(wall_s, "this device's clock")
        return min(self._uptime() + self._offset_s, TIME_S_MAX)

    def observe(self, time_s: float, source: str) -> None:
        """Advance the cluster clock to at least `time_s`, and log a jump along with its `source`."""
        if (jump_s := self._advance(time_s)) > JUMP_S and self.max_age_s is not None:
            _log.warning(
                "the cluster clock jumped %.0f s ahead to follow %s, so %s", jump_s, source, self._describe_loss(jump_s)
            )

    def _advance(self, time_s: float) -> float:
        """Advance the cluster clock to at least `time_s`, and return by how much."""
        previous_s, self._offset_s = self._offset_s, max(self._offset_s, time_s - self._uptime())
        return self._offset_s - previous_s

    def _describe_loss(self, jump_s: float) -> str:
        assert self.max_age_s is not None
        if jump_s >= self.max_age_s:
            return "--max-age expires all stored features"
        return f"--max-age expires the features that were more than {self.max_age_s - jump_s:.0f} s old"

    def creation_time(self) -> int:
        """Return the creation time for a new entry, or `UNDATED` if there is no age limit."""
        return UNDATED if self.max_age_s is None else int(self.now())

    def enabled_at_s(self) -> float:
        """Return the cluster time at which this node last turned the age limit on.

        The process that turned it on counts back by its uptime. A device may start with a clock that is months behind,
        and would otherwise delete every undated entry as soon as NTP corrected that.
        """
        if self._enabled_at_s is not None:
            return self._enabled_at_s
        return self.now() - (self._uptime() - self._enabled_uptime_s)

    @property
    def guaranteed_age_s(self) -> float | None:
        """An upper bound on the true age of this node's entries, or None if there is none.

        Undated entries can be of any age, so the age limit is such a bound only once they have expired.
        """
        return self.max_age_s if self.is_expired(UNDATED) else None

    def is_expired(self, created_s: int) -> bool:
        """Return whether an entry is too old.

        Hits do not check the time, so an entry expires two sweeps before it reaches the limit.
        """
        return self.max_age_s is not None and (created_s or self.enabled_at_s()) <= self.oldest_valid_s()

    def is_withheld(self, created_s: int) -> bool:
        """Return whether an entry may have aged by an unknown amount. It must be kept, but not served."""
        return self.withheld_before_s > 0 and (created_s or self.enabled_at_s()) < self.withheld_before_s

    def may_serve(self, created_s: int) -> bool:
        """Return whether an entry is known to be within the age limit."""
        return not (self.is_expired(created_s) or self.is_withheld(created_s))

    @property
    def is_withholding(self) -> bool:
        """Whether any entry that has not expired could be withheld."""
        return self.max_age_s is not None and max(self.oldest_valid_s(), 0) < self.withheld_before_s

    @property
    def is_clock_doubtful(self) -> bool:
        """Whether there is an age limit and the clock may be behind, because it is unset or the downtime is unknown.

        An entry that seems to come from the future is then a sign of a wrong clock, and must not be deleted for it.
        """
        return self.is_withholding or (self.max_age_s is not None and self.now() < PLAUSIBLE_FROM_S)

    def oldest_valid_s(self) -> float:
        """Return a creation time after which no entry has expired yet. Requires an age limit."""
        assert self.max_age_s is not None
        return self.now() - self.max_age_s + 2 * self.sweep_every_s

    def is_postdated(self, created_s: int) -> bool:
        """Return whether an entry claims to be from the future, so that its age is unknown."""
        return self.max_age_s is not None and created_s > self.now() + self.sweep_every_s

    def reading(self) -> ClusterTime | None:
        """Return the cluster clock in the form that is saved and sent to peers, or None without an age limit."""
        return None if self.max_age_s is None else ClusterTime(self.now(), self.withheld_before_s)

    def restore(self, saved: ClusterTime, saved_wall_s: float, enabled_at_s: float) -> None:
        """Resume from the cluster time that the previous process `saved` at the wall time `saved_wall_s`.

        That process had an age limit too, which was turned on at the cluster time `enabled_at_s`.
        """
        if self.max_age_s is None:
            return
        if saved.now_s >= PLAUSIBLE_FROM_S:
            self._enabled_at_s = enabled_at_s
        else:  # Its clock was never set, so only the time for which it ran means anything.
            self._enabled_uptime_s -= saved.now_s - enabled_at_s
        self._is_starting = True
        if (resumed := self._resume(saved, saved_wall_s, self.wall())) is None:
            self._saved = saved, saved_wall_s
            self.withhold_until(saved.now_s)
            return
        self._advance(resumed.now_s)
        if resumed.valid_from_s:  # An earlier downtime is still unknown.
            self._saved, self.withheld_before_s = (resumed, 0.0), resumed.valid_from_s
        self._own_offset_s = self._offset_s
        if (downtime_s := self.now() - saved.now_s) > self.sweep_every_s:
            _log.log(
                logging.WARNING if downtime_s >= self.max_age_s else logging.INFO,
                "by its clock, this node was off for %.0f s, so %s", downtime_s, self._describe_loss(downtime_s),
            )  # fmt: skip

    def _resume(self, saved: ClusterTime, saved_wall_s: float, wall_s: float) -> ClusterTime | None:
        """Return the present cluster time, or None if `wall_s` does not show the downtime.

        The wall clock is believed only if it says that this process started after the previous one saved its state. The
        test uses the start time rather than the present, because a clock that is behind would eventually tick past the
        saved time and seem correct.
        """
        started_wall_s = wall_s - (self._uptime() - self._started_s)
        if not PLAUSIBLE_FROM_S <= started_wall_s < PLAUSIBLE_UNTIL_S:
            return None
        if PLAUSIBLE_FROM_S <= saved_wall_s <= started_wall_s:
            return ClusterTime(saved.now_s + wall_s - saved_wall_s, saved.valid_from_s)
        return ClusterTime(wall_s, 0.0) if started_wall_s >= saved.now_s else None

    def withhold_until(self, time_s: float) -> None:
        """Withhold the entries created up to `time_s`, when the previous process is last known to have run."""
        self._saved = self._saved or (ClusterTime(time_s, 0.0), 0.0)
        self.withheld_before_s = max(self.withheld_before_s, min(math.floor(time_s) + 1, TIME_S_MAX))
        self._advance(self.withheld_before_s)
        self._own_offset_s = self._offset_s

    def merge(self, peer: ClusterTime | None) -> None:
        """Adopt a peer's clock if it is ahead. A peer that kept running also knows how long this node was off."""
        if peer is None or self.max_age_s is None:
            return
        is_unset = self.now() < PLAUSIBLE_FROM_S <= peer.now_s
        if peer.now_s >= self.withheld_before_s and (self._is_starting or self._knows_downtime(peer)):
            self.withheld_before_s = min(self.withheld_before_s, peer.valid_from_s)
        self.observe(peer.now_s, "a peer's clock")
        #   1. A node restarts with an unset clock, and withholds its entries because its downtime is unknown.
        #   2. This node, whose clock is unset too, adopts that node's cluster time.
        #   3. If it reported that time without the doubt, the other node would take it as proof and serve its entries.
        # See `test_only_a_peer_that_knows_the_time_ends_the_withholding`.
        if is_unset and peer.valid_from_s:
            self.withhold_until(peer.valid_from_s - 1)

    def _knows_downtime(self, peer: ClusterTime) -> bool:
        """Return whether a peer's clock shows how long this node was off.

        The peer must withhold nothing itself. Its clock must also be ahead of this node's own by more than drift can
        explain, because it may otherwise just have adopted this node's clock.
        """
        assert self.max_age_s is not None
        uptime_s = self._uptime()
        is_ahead = peer.now_s - uptime_s - self._own_offset_s > JUMP_S + DRIFT * (uptime_s - self._started_s)
        return is_ahead and peer.valid_from_s <= max(0.0, peer.now_s - self.max_age_s)

    def finish_startup(self) -> None:
        """Note that peers may have adopted this node's clock, so that agreeing with them no longer proves anything."""
        self._is_starting = False
        self._own_offset_s = self._offset_s
