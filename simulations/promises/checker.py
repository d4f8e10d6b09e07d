"""Runs a site through rounds of load and faults, and checks the promises in docs/consistency.md.

Each round adds entries while one or two faults are active, and then leaves the cluster idle until it has settled.
By the last round, two replicas of everything fill half of the disks, and copies of what the devices have read fill
the rest. The seed determines everything, so a failure can be replayed.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager

from ..consistency.injector import CLOUD_FAULTS, CRASHES, STOPS, FaultKind
from ..machines import virtual_time
from ..world import InvariantViolation
from .findings import Findings
from .progress import RECOVERY_S
from .retention import REPLICAS
from .site import DEVICES_MAX, Site
from .workload import Workload

FAULTS = (
    "crash", "shutdown", "full restart", "wiped disk", "pause", "join", "leave", "partition", "cut pair", "slow link",
    "stalled encoder", "failing disk", "cloud outage", "full bucket",
)  # fmt: skip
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
        self._site = Site(seed, self._rng)
        self._fleet, self._injector = self._site.fleet, self._site.injector
        self._faults = [fault for fault in faults if self._fleet.has_cloud or fault not in CLOUD_FAULTS]
        self._findings = Findings()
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
            victim, other = rng.sample(victims, 2)
            if fault == "stalled encoder" and site.encoders[victim] is None:
                victim, other = other, victim
            if fault == "leave" and self._is_possible(fault, victim):
                staying.remove(victim)
            injections.append(self._inject(fault, duration_s, victim, other))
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
        for device in set(site.members).difference(running):
            name = site.nodes[device].name
            was_away = any(name in issue for issue in self._workload.health.issues_of(running[0]))
            await site.nodes[running[0]].roster.retire(name)
            site.members.remove(device)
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

    # Faults

    async def _inject(self, fault: str, duration_s: float, victim: int, other: int) -> None:
        rng, injector = self._rng, self._injector
        await asyncio.sleep(rng.uniform(DELAY_MIN_S, DELAY_MAX_S))
        if not self._is_possible(fault, victim):
            return
        self._findings.events[fault] += 1
        match fault:
            case "crash" | "shutdown" | "wiped disk":
                async with injector.stopped(victim, FaultKind.SHUTDOWN if fault == "shutdown" else rng.choice(CRASHES)):
                    if fault == "wiped disk":
                        injector.wipe_disk(victim)
                    await asyncio.gather(asyncio.sleep(duration_s), self._workload.list_anywhere())
            case "full restart":
                how = rng.choice(STOPS)
                await asyncio.gather(*(injector.restart(each, rng.uniform(0, 6), how) for each in self._site.members))
            case "pause":
                await injector.pause(victim, duration_s)
            case "join":
                device = len(self._site.nodes)
                await self._fleet.cluster.join()
                self._site.members.append(device)
                self._site.joined_at[device] = self._site.now()
            case "leave":
                await injector.stop(victim, FaultKind.SHUTDOWN)
                await self._workload.list_anywhere()
            case _:
                with self._lasting_fault(fault, victim, other):
                    await asyncio.sleep(duration_s)

    def _is_possible(self, fault: str, victim: int) -> bool:
        site = self._site
        if victim not in self._fleet.responsive_devices():
            return False
        if fault == "join":
            return len(site.nodes) < DEVICES_MAX
        if fault == "leave":
            others = [device for device in site.members if device != victim]
            return len(others) >= REPLICAS and site.count_promised(others) >= len(self._workload.images)
        return fault != "stalled encoder" or site.encoders[victim] is not None

    def _lasting_fault(self, fault: str, victim: int, other: int) -> AbstractContextManager[None]:
        return {
            "partition": self._injector.partition(victim),
            "cut pair": self._injector.cut_pair(victim, other),
            "slow link": self._injector.slow_link(victim),
            "stalled encoder": self._stalled_encoder(victim),
            "failing disk": self._injector.broken_disks([victim]),
            "cloud outage": self._injector.cloud_outage(),
            "full bucket": self._injector.full_bucket(),
        }[fault]

    @contextmanager
    def _stalled_encoder(self, device: int) -> Iterator[None]:
        encoder = self._site.encoders[device]
        assert encoder is not None
        with self._injector.recorded(FaultKind.STALLED_ENCODER, device):
            encoder.is_running.clear()
            yield
            encoder.is_running.set()
