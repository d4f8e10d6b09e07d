"""The hybrid logical clock that stamps a node's writes. This module does no I/O."""

from __future__ import annotations

import random
from collections.abc import Callable

from ...protocol.fences import STAMP_MARGIN, STAMPS_PER_S, Fence, FenceExpired
from ...protocol.payload import ORDERED_STAMP_MIN, STAMP_MAX

# The wall clock matters only for ordering writes whose nodes have not heard of each other's stamps. Stamps never go
# back, so one absurd clock or fence could use up their range for the whole cluster. The cap on the wall clock leaves
# half of the range free, and the floor of a client's fence may take only a sixteenth of that half.
WALL_S_MAX = 2**32
FLOOR_MAX = WALL_S_MAX * STAMPS_PER_S + STAMP_MAX // 32
# If two nodes give a key the same stamp, both values are lost (`WriteOrder._is_tie`). Two measures make that rare. A
# stamp ends in the low bits of its writer ID, which still allows 65,000 writes a second. Each stamp also skips ahead by
# a random step. On average, that step is at most half of the time since this clock last advanced, so stamps that are
# ahead of the wall clock fall back toward it. If they are not ahead, the step is at most 4 ms.
RESIDUES = 16
STEP_MAX = STAMP_MARGIN - 2 * RESIDUES
STEP_MAX_ON_TIME = STAMPS_PER_S // 256


class StampClock:
    """Issues stamps that exceed every stamp that the node has seen, and are at least its wall clock."""

    def __init__(self, rng: random.Random, uptime: Callable[[], float]) -> None:
        self.latest = ORDERED_STAMP_MIN
        """The highest stamp observed so far."""
        self._rng = rng
        self._uptime = uptime
        self._advanced_at = uptime()

    def observe(self, stamp: int) -> None:
        """Advance the clock to at least `stamp`."""
        if stamp > self.latest:
            self.latest, self._advanced_at = stamp, self._uptime()

    def read(self, wall_s: float) -> int:
        """Return the lowest stamp that a write can get at the Unix time `wall_s`."""
        return max(self.latest, int(min(wall_s, WALL_S_MAX) * STAMPS_PER_S))

    def read_lead(self, wall_s: float) -> int:
        """Return how far the result of `read` is ahead of the Unix time `wall_s`, in units of stamps."""
        return self.read(wall_s) - int(min(max(wall_s, 0), WALL_S_MAX) * STAMPS_PER_S)

    def check(self, fence: Fence | None, wall_s: float, margin: int = 0) -> int:
        """Advance past the floor of `fence`, and return `read(wall_s)`.

        A *fence* is the range of stamps that a client allows for its write. It prevents this:

        1. A client sends a write to a node that is frozen, and gives up.
        2. It writes a newer value through another node.
        3. The first node resumes, and would give the abandoned write the higher stamp.

        See `test_abandoned_write_never_overtakes_a_later_one`.

        Raises `FenceExpired` unless the result is `margin` below the fence's ceiling.
        """
        if fence is not None and fence.floor > self.latest:
            self.observe(min(fence.floor, FLOOR_MAX))
        now = self.read(wall_s)
        if fence is not None and now + margin > fence.ceiling and fence.ceiling < STAMP_MAX:
            raise FenceExpired("The write took too long to arrive, and its client may have given up. Send it again.")
        return now

    def issue(self, writer: int, wall_s: float, fence: Fence | None = None) -> int:
        """Return the stamp for a new write by `writer`. Raises `FenceExpired` if `fence` does not allow one."""
        now, uptime_s = self.check(fence, wall_s, STAMP_MARGIN), self._uptime()
        idle = (uptime_s - self._advanced_at) * STAMPS_PER_S
        step = int(self._rng.random() * min(idle, STEP_MAX_ON_TIME if now > self.latest else STEP_MAX))
        stamp = now + step + 1
        stamp += (writer - stamp) % RESIDUES
        self.latest, self._advanced_at = min(stamp, STAMP_MAX), uptime_s
        return self.latest
