"""The fault schedules that a scenario can enable.

While they run, `World` checks every response for the correct content, version and latency. Afterward all nodes must
agree on the membership and the ring, and store no invalidated entries.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Mapping
from types import MappingProxyType
from typing import Protocol


class FaultTarget(Protocol):
    """The operations that a fault may perform on a running simulation. `World` implements and documents them."""

    devices: int
    minutes: float
    rng: random.Random

    async def wait(self, *, minutes: float) -> None: ...
    async def any_running_device(self) -> int: ...
    async def crash(self, device: int) -> None: ...
    async def leave(self, device: int) -> None: ...
    async def restart(self, device: int) -> None: ...
    def upgrade(self, device: int, version: str) -> None: ...
    async def invalidate_all_but(self, version: str) -> None: ...
    def cut_into_halves(self) -> None: ...
    def heal(self) -> None: ...
    def slow_down(self, device: int, extra_delay_s: float) -> None: ...
    def cut_cloud(self) -> None: ...
    def heal_cloud(self) -> None: ...


async def churn(world: FaultTarget) -> None:
    """Crash a random device every few minutes and restart it a minute later with an empty memory tier."""
    while True:
        await world.wait(minutes=world.rng.uniform(1, 4))
        device = await world.any_running_device()
        await world.crash(device)
        await world.wait(minutes=1)
        await world.restart(device)


async def partition(world: FaultTarget) -> None:
    """Split the cluster in half twice, each time for ten minutes or a tenth of the run, whichever is shorter."""
    minutes = min(10.0, world.minutes / 10)
    for _ in range(2):
        await world.wait(minutes=world.minutes / 5)
        world.cut_into_halves()
        await world.wait(minutes=minutes)
        world.heal()


async def slow_device(world: FaultTarget) -> None:
    """Add 300 ms to all messages to and from one device, starting a third of the way into the run."""
    await world.wait(minutes=world.minutes / 3)
    world.slow_down(await world.any_running_device(), 0.3)


async def cloud_outage(world: FaultTarget) -> None:
    """Make the cloud unreachable for the middle third of the run."""
    await world.wait(minutes=world.minutes / 3)
    world.cut_cloud()
    await world.wait(minutes=world.minutes / 3)
    world.heal_cloud()


async def rolling_upgrade(world: FaultTarget) -> None:
    """Upgrade one device per minute to encoder version 2, starting mid-run, and then invalidate version 1."""
    await world.wait(minutes=world.minutes / 2)
    for device in range(world.devices):
        await world.leave(device)
        world.upgrade(device, "2")
        await world.restart(device)
        await world.wait(minutes=min(1.0, world.minutes / 4 / world.devices))
    await world.invalidate_all_but("2")


FAULTS: Mapping[str, Callable[[FaultTarget], Awaitable[None]]] = MappingProxyType(
    {
        "churn": churn,
        "partition": partition,
        "slow-device": slow_device,
        "cloud-outage": cloud_outage,
        "rolling-upgrade": rolling_upgrade,
    }
)
