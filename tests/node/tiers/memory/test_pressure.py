"""Tests for the controller that adapts capacity to memory pressure."""

from __future__ import annotations

import random
from itertools import pairwise

from edgecache.node.tiers.memory.pressure import (
    CAPACITY_SHARE_MIN,
    FAST_POLL_INTERVAL_S,
    POLL_INTERVAL_S,
    SHRINK_STEP,
    MemoryLimit,
    MemoryReading,
    PressureController,
)

GIB = 1 << 30
CONFIGURED_BYTES = GIB


class Device:
    """A device whose `total_bytes` are shared by the store and other processes."""

    def __init__(self, total_bytes: int = 4 * GIB, configured_bytes: int = CONFIGURED_BYTES) -> None:
        self.pressure = PressureController(configured_bytes)
        self.total_bytes = total_bytes
        self.others_bytes = GIB
        self.resident_bytes = 0
        self.stalled_share = 0.0
        self.now = 0.0

    @property
    def used_share(self) -> float:
        return (self.others_bytes + self.resident_bytes) / self.total_bytes

    def read(self, *, fills: bool = True) -> int:
        """Apply one reading and shrink the store to fit. If `fills` is set, fill it to capacity."""
        bound = MemoryLimit(self.total_bytes, self.others_bytes + self.resident_bytes)
        capacity_bytes = self.pressure.update(self.now, MemoryReading([bound], self.stalled_share), self.resident_bytes)
        self.resident_bytes = capacity_bytes if fills else min(self.resident_bytes, capacity_bytes)
        self.now += self.pressure.poll_interval_s
        return capacity_bytes


def test_configured_capacity_is_kept_with_ample_memory() -> None:
    device = Device()
    assert [device.read() for _ in range(5)] == [CONFIGURED_BYTES] * 5
    assert device.pressure.poll_interval_s == POLL_INTERVAL_S


def test_configured_capacity_is_kept_without_readings() -> None:
    assert PressureController(CONFIGURED_BYTES).update(0.0, MemoryReading([]), 0) == CONFIGURED_BYTES


def test_capacity_shrinks_in_steps_and_recovers() -> None:
    device = Device()
    device.read()
    device.others_bytes = int(3.4 * GIB)  # 110 % including the store, so the kernel would be reclaiming memory.
    capacities = [device.read() for _ in range(20)]
    assert all(
        before - after <= SHRINK_STEP * CONFIGURED_BYTES + 1
        for before, after in pairwise([CONFIGURED_BYTES, *capacities])
    )
    assert 0.89 < device.used_share <= 0.90
    assert device.pressure.poll_interval_s == FAST_POLL_INTERVAL_S
    device.others_bytes = 2 * GIB
    grown = [device.read() for _ in range(40)]
    assert all(0 <= after - before <= 0.06 * CONFIGURED_BYTES for before, after in pairwise(grown))
    assert grown[-1] == CONFIGURED_BYTES


def test_capacity_is_stable_between_watermarks() -> None:
    device = Device()
    device.read()
    device.others_bytes = int(3.0 * GIB)
    for _ in range(20):
        device.read()
    settled = device.read()
    assert settled < CONFIGURED_BYTES
    for others in (2.65, 3.0, 3.15, 2.7):  # 81 to 94 % including the store.
        device.others_bytes = int(others * GIB)
        assert device.read() == settled


def test_a_store_larger_than_its_cgroup_never_fills_up() -> None:
    device = Device(total_bytes=GIB // 2)
    device.others_bytes = GIB // 10
    for _ in range(100):
        device.read()
        assert device.used_share <= 0.951
    assert device.used_share > 0.8


def test_tightest_limit_applies() -> None:
    loose, tight = MemoryLimit(64 * GIB, GIB), MemoryLimit(GIB, int(0.97 * GIB))
    for bounds in ([loose, tight], [tight, loose]):
        assert (
            PressureController(CONFIGURED_BYTES).update(0.0, MemoryReading(bounds), CONFIGURED_BYTES // 2)
            < CONFIGURED_BYTES // 2
        )


def test_capacity_never_falls_below_one_tenth() -> None:
    device = Device()
    device.others_bytes = 4 * GIB
    for _ in range(50):
        device.read()
    assert device.resident_bytes == int(CAPACITY_SHARE_MIN * CONFIGURED_BYTES)


def test_half_full_store_loses_only_unused_capacity() -> None:
    device = Device()
    device.resident_bytes = GIB // 4
    device.others_bytes = int(3.5 * GIB)  # 93.75 % including the store.
    assert device.read(fills=False) == GIB // 4
    assert device.resident_bytes == GIB // 4


def test_stalls_shrink_the_store_if_memory_is_short() -> None:
    device = Device()
    device.read()
    device.others_bytes = int(2.4 * GIB)  # 85 % including the store.
    device.stalled_share = 0.3
    first = device.read()
    assert first == CONFIGURED_BYTES - int(SHRINK_STEP * CONFIGURED_BYTES)
    while device.now < 9.0:
        assert device.read() == first  # The same stall is reported again.
    while device.now < 14.0:
        second = device.read()
    assert second == CONFIGURED_BYTES - 2 * int(SHRINK_STEP * CONFIGURED_BYTES)


def test_unrelated_stalls_do_not_shrink_store() -> None:
    device = Device()
    device.stalled_share = 0.9
    assert device.read() == CONFIGURED_BYTES


def test_store_does_not_grow_during_stalls() -> None:
    device = Device()
    device.read()
    device.others_bytes = int(3.4 * GIB)
    for _ in range(20):
        shrunk = device.read()
    device.others_bytes, device.stalled_share = GIB, 0.05
    assert device.read() == shrunk
    device.stalled_share = 0.0
    assert device.read() > shrunk


def test_configured_capacity_applies_immediately() -> None:
    device = Device()
    device.read()
    for configured_bytes in (2 * GIB, GIB // 8):
        device.pressure.configure(configured_bytes)
        assert device.pressure.capacity_bytes == device.read() == configured_bytes


def test_the_capacity_stays_between_its_bounds() -> None:
    rng = random.Random(1)
    device = Device()
    for _ in range(5000):
        device.others_bytes = min(4 * GIB, max(0, device.others_bytes + rng.randint(-GIB // 8, GIB // 8)))
        device.stalled_share = rng.choice([0.0, 0.0, 0.0, 0.02, 0.5])
        before = device.resident_bytes
        short = device.used_share > 0.95
        capacity_bytes = device.read(fills=rng.random() < 0.5)
        assert int(CAPACITY_SHARE_MIN * CONFIGURED_BYTES) <= capacity_bytes <= CONFIGURED_BYTES
        if short and before > int(CAPACITY_SHARE_MIN * CONFIGURED_BYTES):
            assert device.resident_bytes < before
