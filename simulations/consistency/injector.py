"""Injects faults into a fleet and records them, so that a checker can tell which guarantees were suspended."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ...compat import StrEnum
from .history import Outage

if TYPE_CHECKING:
    from .fleet import Fleet

UNSYNCED_S = 5.0  # A crash may lose what a device stored this recently, unless the write was durable.
DISK_RECOVERY_S = 35.0  # A node may take this long to notice that its disk works again.
SLOW_LINK_S = 0.15


class FaultKind(StrEnum):
    SHUTDOWN = "shutdown"
    KILL = "kill"
    POWER_CUT = "power cut"
    PAUSE = "pause"
    PARTITION = "partition"
    CUT_PAIR = "cut pair"
    SLOW_LINK = "slow link"
    FULL_DISK = "full disk"
    FAILING_DISK = "failing disk"
    WIPED_DISK = "wiped disk"
    STALLED_ENCODER = "stalled encoder"
    CLOUD_OUTAGE = "cloud outage"
    FULL_BUCKET = "full bucket"


CRASHES = FaultKind.KILL, FaultKind.POWER_CUT
STOPS = FaultKind.SHUTDOWN, *CRASHES
ABSENCES = *STOPS, FaultKind.PAUSE, FaultKind.PARTITION
CLOUD_FAULTS = FaultKind.CLOUD_OUTAGE, FaultKind.FULL_BUCKET


@dataclass(slots=True, kw_only=True)
class Fault(Outage):
    """A period in which a fault affects the devices in `side`."""

    kind: FaultKind
    handover_s: float = 0.0
    """How long a clean shutdown took."""

    def separates(self, one: int, other: int) -> bool:
        """Return whether this fault keeps two devices apart. A device that does not run cannot reach itself."""
        if self.kind is FaultKind.CUT_PAIR:
            return {one, other} == set(self.side)
        if self.kind is FaultKind.PARTITION:
            return (one in self.side) != (other in self.side)
        return self.kind in ABSENCES and (one in self.side or other in self.side)

    def __str__(self) -> str:
        devices = "".join(f" n{device}" for device in self.side)
        return f"{self.kind}{devices} from {self.started_at:.1f} to {self.ended_at:.1f} s"


class FaultInjector:
    """Applies faults, most of which last for a `with` block. Faults of different kinds may overlap."""

    def __init__(self, fleet: Fleet) -> None:
        self.faults: list[Fault] = []
        self.listeners: list[Callable[[Fault], None]] = []
        """Called with each fault just before it takes effect."""
        self._fleet = fleet
        self._cluster = fleet.cluster
        self._cuts: Counter[tuple[int, int]] = Counter()
        self._now = asyncio.get_running_loop().time

    # Queries

    def find(self, kinds: Collection[FaultKind], since: float, device: int | None = None) -> list[Fault]:
        """Return the faults of these `kinds` that have been active after `since`, on `device` if it is given."""
        recent = [fault for fault in self.faults if fault.ended_at >= since and fault.kind in kinds]
        return [fault for fault in recent if device is None or device in fault.side]

    def are_connected(self, one: int, other: int, since: float) -> bool:
        """Return whether two devices have been running, and have been able to reach each other, ever `since`."""
        return not any(fault.ended_at >= since and fault.separates(one, other) for fault in self.faults)

    # Processes

    async def stop(self, device: int, how: FaultKind) -> Fault:
        """Stop `device` in one of the ways in `STOPS`. The fault lasts until the caller sets its end."""
        fault = self._begin(how, [device])
        if how is FaultKind.SHUTDOWN:
            await self._fleet.shut_down(device)
            fault.handover_s = self._now() - fault.started_at
        else:
            await self._fleet.kill(device, is_power_cut=how is FaultKind.POWER_CUT)
        return fault

    @asynccontextmanager
    async def stopped(self, device: int, how: FaultKind) -> AsyncIterator[None]:
        fault = await self.stop(device, how)
        yield
        await self._cluster.restart(device)
        fault.ended_at = self._now()

    async def restart(self, device: int, downtime_s: float, how: FaultKind) -> None:
        """Stop `device` for `downtime_s`, unless another fault has stopped or paused it."""
        if device in self._fleet.responsive_devices():
            async with self.stopped(device, how):
                await asyncio.sleep(downtime_s)

    async def pause(self, device: int, duration_s: float) -> None:
        with self.recorded(FaultKind.PAUSE, device):
            await self._fleet.pause(device, duration_s)

    # The network

    @contextmanager
    def partition(self, *side: int) -> Iterator[None]:
        """Cut `side` off from the other devices, but not from the bucket."""
        # The extra device is the next one to join.
        others = [device for device in range(len(self._cluster.nodes) + 1) if device not in side]
        with self.recorded(FaultKind.PARTITION, *side), self._cut(side, others):
            yield

    @contextmanager
    def cut_pair(self, one: int, other: int) -> Iterator[None]:
        """Keep two devices from reaching each other, as Wi-Fi client isolation does."""
        with self.recorded(FaultKind.CUT_PAIR, one, other), self._cut([one], [other]):
            yield

    @contextmanager
    def slow_link(self, device: int) -> Iterator[None]:
        with self.recorded(FaultKind.SLOW_LINK, device):
            self._cluster.network.slow_down(f"n{device}", SLOW_LINK_S)
            yield
            self._cluster.network.slow_down(f"n{device}", 0.0)

    @contextmanager
    def _cut(self, side: Sequence[int], others: Sequence[int]) -> Iterator[None]:
        pairs = Counter((one, other) for one in side for other in others)
        self._cuts += pairs
        for one, other in pairs:
            self._cluster.network.cut(f"n{one}", f"n{other}")
        yield
        self._cuts -= pairs
        self._cluster.network.heal(remaining=[(f"n{one}", f"n{other}") for one, other in self._cuts])

    # Storage

    @contextmanager
    def broken_disks(self, devices: Sequence[int], *, is_full: bool = False) -> Iterator[None]:
        """Make the disks of `devices` refuse all writes or, with `is_full`, new files."""
        with self.recorded(FaultKind.FULL_DISK if is_full else FaultKind.FAILING_DISK, *devices):
            for device in devices:
                self._fleet.set_disk(device, is_full=is_full, is_failing=not is_full)
            yield
            for device in devices:
                self._fleet.set_disk(device)

    def wipe_disk(self, device: int) -> None:
        """Delete the entries of a stopped device."""
        with self.recorded(FaultKind.WIPED_DISK, device):
            error = self._fleet.directories.pop((device, "features")).error
            self._fleet.directories[device, "features"].error = error

    @contextmanager
    def cloud_outage(self) -> Iterator[None]:
        with self.recorded(FaultKind.CLOUD_OUTAGE):
            self._fleet.bucket.is_down = True
            yield
            self._fleet.bucket.is_down = False

    @contextmanager
    def full_bucket(self) -> Iterator[None]:
        with self.recorded(FaultKind.FULL_BUCKET):
            self._fleet.bucket.is_full = True
            yield
            self._fleet.bucket.is_full = False

    # Records

    @contextmanager
    def recorded(self, kind: FaultKind, *devices: int) -> Iterator[None]:
        """Record a fault that the caller applies during the block."""
        fault = self._begin(kind, devices)
        yield
        fault.ended_at = self._now()

    def _begin(self, kind: FaultKind, devices: Sequence[int]) -> Fault:
        fault = Fault(devices, self._now(), kind=kind)
        self.faults.append(fault)
        for listener in self.listeners:
            listener(fault)
        return fault
