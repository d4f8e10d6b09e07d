"""Computes the memory tier's capacity from readings of system memory, without any I/O.

A cache is expendable, so the store releases memory before the kernel has to kill other processes or evict their pages.
Decisions depend on the memory left on the device. Watermarks on the store's own utilization left a quarter of it empty
and cost 1.7 points of hit ratio compared with plain LRU.

Each `MemoryLimit`, whether of the machine or of a cgroup, has three watermarks:

    80%   Below this, a shrunken store grows back toward it by 5% of the configured size per reading.
    90%   A shrinking store continues down to this, by 10% of the configured size per reading.
    95%   Above this, the store starts shrinking. It never grows beyond this point.

The gap between the low and high watermarks provides hysteresis, so short peaks do not cause oscillation.

Unused capacity counts too. A 1 GiB store in a 512 MiB cgroup is capped by the first reading and does not depend on a
later one arriving in time.

Processes can stall before usage reaches the high watermark: the kernel throttles them above memory.high, and reclaim
makes little progress if most of the page cache is in use. Pressure stall information (PSI) reports this time. The store
reacts to it only above the low watermark, because it cannot help a process thrashing in a separate cgroup.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

LOW_WATERMARK = 0.80
TARGET_WATERMARK = 0.90
HIGH_WATERMARK = 0.95
# Step sizes as fractions of the configured capacity.
GROW_STEP = 0.05
SHRINK_STEP = 0.10
# The store keeps at least this fraction, which holds the entries that its policy values most.
CAPACITY_SHARE_MIN = 0.10
# Memory is low if some task stalled on it for this fraction of the last 10 s. A machine with three quarters of its
# memory free and ten processes per core showed 0.01 to 0.03.
STALLED_SHARE_MAX = 0.10
CALM_SHARE_MAX = 0.04
STALL_WINDOW_S = 10.0
# A reading takes 0.2 ms. With a 1 GiB limit, allocating 100 MB/s crosses from the low to the high watermark in 1.6 s.
POLL_INTERVAL_S = 1.0
FAST_POLL_INTERVAL_S = 0.25


@dataclass(frozen=True, slots=True)
class MemoryLimit:
    """A memory limit and the unreclaimable usage that counts against it."""

    limit_bytes: int
    used_bytes: int

    def headroom_bytes(self, watermark: float) -> int:
        """Return the bytes left until usage reaches the fraction `watermark` of the limit. This can be negative."""
        return int(self.limit_bytes * watermark) - self.used_bytes


@dataclass(frozen=True, slots=True)
class MemoryReading:
    """A snapshot of this process's memory limits and memory pressure."""

    limits: Sequence[MemoryLimit]
    stalled_share: float = 0.0
    """The share of the last 10 s in which at least one task waited for memory."""

    def headroom_bytes(self, watermark: float) -> int | None:
        """Return the smallest headroom below `watermark` across all limits, or None if no limit is known."""
        return min((limit.headroom_bytes(watermark) for limit in self.limits), default=None)

    @property
    def is_short(self) -> bool:
        """Whether usage exceeds the target watermark, or exceeds the low one while tasks stall."""
        watermark = LOW_WATERMARK if self.stalled_share > STALLED_SHARE_MAX else TARGET_WATERMARK
        return (self.headroom_bytes(watermark) or 0) < 0


class PressureController:
    """Adjusts a store's capacity, up to `configured_bytes`, in response to memory readings."""

    def __init__(self, configured_bytes: int) -> None:
        self.configured_bytes = configured_bytes
        self.capacity_bytes = configured_bytes
        self.is_near_limit = False
        """Whether usage is above the low watermark of any limit."""
        self._is_shrinking = False
        self._stalled_at = -STALL_WINDOW_S

    @property
    def poll_interval_s(self) -> float:
        """Seconds until the next reading is due."""
        return FAST_POLL_INTERVAL_S if self.is_near_limit else POLL_INTERVAL_S

    def configure(self, configured_bytes: int) -> None:
        """Set the configured size and use it as the capacity until the next reading."""
        self.configured_bytes = configured_bytes
        self.capacity_bytes = configured_bytes

    def update(self, now: float, reading: MemoryReading, resident_bytes: int) -> int:
        """Process a reading and return the new capacity for a store that currently uses `resident_bytes`."""
        low_headroom = reading.headroom_bytes(LOW_WATERMARK)
        high_headroom = reading.headroom_bytes(HIGH_WATERMARK)
        target_headroom = reading.headroom_bytes(TARGET_WATERMARK)
        if low_headroom is None or high_headroom is None or target_headroom is None:
            self.capacity_bytes = self.configured_bytes
            return self.capacity_bytes
        self.is_near_limit = low_headroom < 0
        floor = int(CAPACITY_SHARE_MIN * self.configured_bytes)
        step = int(SHRINK_STEP * self.configured_bytes)
        self._is_shrinking = target_headroom < 0 and (self._is_shrinking or high_headroom < 0)
        if self._is_shrinking:
            evicted_to = min(self.capacity_bytes, resident_bytes) - step
            self._shrink(max(floor, evicted_to, resident_bytes + target_headroom))
        elif resident_bytes + high_headroom < self.capacity_bytes:  # The capacity exceeds the available memory.
            self._shrink(max(floor, resident_bytes + max(0, target_headroom)))
        elif self.is_near_limit and reading.stalled_share > STALLED_SHARE_MAX:
            if now - self._stalled_at >= STALL_WINDOW_S:  # An earlier reading would report the same stall.
                self._stalled_at = now
                self._shrink(max(floor, min(self.capacity_bytes, resident_bytes) - step))
        elif reading.stalled_share <= CALM_SHARE_MAX:
            grown = min(self.capacity_bytes + int(GROW_STEP * self.configured_bytes), resident_bytes + low_headroom)
            self.capacity_bytes = max(self.capacity_bytes, min(self.configured_bytes, grown))
        return self.capacity_bytes

    def _shrink(self, capacity_bytes: int) -> None:
        """Lower the capacity to `capacity_bytes` unless it is already smaller."""
        self.capacity_bytes = min(self.capacity_bytes, capacity_bytes)
