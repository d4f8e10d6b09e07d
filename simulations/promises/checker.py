"""Runs a site through rounds of load and faults, and checks the promises in docs/consistency.md.

Each round adds entries while one or two faults are active, and then leaves the cluster idle until it has settled.
By the last round, two replicas of everything fill half of the disks, and copies of what the devices have read fill
the rest. The seed determines everything, so a failure can be replayed.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence

from ..consistency.fault_table import Checker, faults_for
from ..machines import virtual_time
from ..world import InvariantViolation
from .findings import Findings
from .progress import RECOVERY_S
from .site import Site
from .workload import Workload

FAULTS = faults_for(Checker.PROMISES)
DURATIONS_S = 3.0, 20.0, 90.0
DELAY_MIN_S, DELAY_MAX_S = 2.0, 6.0
SETTLE_S = 120.0


def check_promises(seed: int, rounds: int = 3, faults: Sequence[str] = FAULTS) -> dict[str, int]:
    """Run one random site and return its event counts.

    Raises:
        InvariantViolation: If a promise was broken. The message names it, and includes the seed.
    """

    async def run() -> dict[str, int]:
        return await PromiseChecker(seed, faults).run(rounds)

    return virtual_time.run(run())


class PromiseChecker:
    """Chooses the faults of one run, and checks the cluster after each round."""

    def __init__(self, seed: int, faults: Sequence[str]) -> None:
        self._seed = seed
        self._rng = random.Random(f"{seed}:promises")
        self._findings = Findings()
        self._site = Site(seed, self._rng, self._findings.events)
        self._fleet, self._injector = self._site.fleet, self._site.injector
        self._faults = self._injector.applicable(faults)
        self._workload = Workload(self._site, self._findings, random.Random(f"{seed}:requests"))

    async def run(self, rounds: int) -> dict[str, int]:
        async with self._fleet.cluster:
            await asyncio.sleep(RECOVERY_S)
            for remaining in range(rounds, 0, -1):
                await self._run_round(remaining)
                await self._settle()
                if remaining <= 2:  # Copies then fill the disks, before and after the last writes.
                    await asyncio.gather(*map(self._workload.read_all, self._site.members))
                    await asyncio.sleep(RECOVERY_S)
            await self._check_settled()
        return dict(self._findings.events)

    async def _run_round(self, remaining: int) -> None:
        """Inject one or two faults, and meanwhile use this round's part of the room for the `remaining` rounds."""
        rng, site = self._rng, self._site
        faults = rng.sample(self._faults, min(len(self._faults), rng.randint(1, 2)))
        victims = rng.sample(self._site.members, 2)
        durations_s = rng.choices(DURATIONS_S, k=len(faults))
        injections, staying = [], list(site.members)
        for fault, duration_s in zip(faults, durations_s, strict=True):
            devices = self._injector.choose_devices(fault, victims)
            if fault == "leave":
                others = [device for device in staying if device not in devices]
                if site.count_promised(others) < len(self._workload.images):
                    continue
                staying = others
            injections.append(self._inject(fault, devices, duration_s))
        count = (site.count_promised(staying) - len(self._workload.images)) // remaining
        watching = asyncio.ensure_future(self._workload.health.run())
        load = self._workload.run(count, max(durations_s, default=0.0) + DELAY_MAX_S, victims[0])
        await asyncio.gather(load, *injections)
        if not watching.cancel():
            watching.result()

    async def _settle(self) -> None:
        """Leave the cluster idle, retire a device that has left, as its owner would, and check the result."""
        site = self._site
        await asyncio.sleep(SETTLE_S / 2)
        running = self._fleet.running_devices()
        for device in self._injector.departed():
            name = site.nodes[device].name
            was_away = any(name in issue for issue in self._workload.health.issues_of(running[0]))
            await self._injector.retire(device)
            self._workload.retention.record_retirement(device, was_away=was_away)
        await asyncio.sleep(SETTLE_S / 2)
        await self._check_settled()

    async def _check_settled(self) -> None:
        workload = self._workload
        workload.health.check_settled(has_missed_uploads=workload.has_missed_uploads())
        workload.retention.check_settled()
        workload.delivery.check_settled(workload.retention.promised)
        await workload.listings.check(self._rng.choice(self._site.members), is_settled=True)
        if violations := self._findings.violations:
            problems = "; ".join(f"{promise}: {problem}" for promise, problem in violations.items())
            raise InvariantViolation(f"{problems}; {self._site} (seed {self._seed})")

    async def _inject(self, fault: str, devices: list[int], duration_s: float) -> None:
        """Inject `fault` after a random delay, and list the entries before the nodes can have noticed it."""
        await asyncio.sleep(self._rng.uniform(DELAY_MIN_S, DELAY_MAX_S))
        if self._injector.can_inject(fault, devices):
            async with self._injector.injected(fault, devices):
                await asyncio.gather(asyncio.sleep(duration_s), self._workload.list_anywhere())
