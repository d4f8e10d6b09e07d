"""Chooses the history checker's faults, and tells its workload which guarantees each one suspends."""

from __future__ import annotations

import asyncio
import itertools
import math
import random
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

from ...node.peers.inconclusive import InconclusiveMiss
from ...node.writes.errors import NotSaved
from ...protocol.keys import EncoderIdentity, FeatureKey
from .history import RECONNECT_S, Outage
from .injector import ABSENCES, CRASHES, DISK_RECOVERY_S, STOPS, UNSYNCED_S, Fault, FaultInjector, FaultKind
from .numbered import numbered_key, numbered_payload, value_of
from .reading import read_one
from .workload import BULK, BULK_KEYS, KEYS

if TYPE_CHECKING:
    from ...node.node import Node
    from .fleet import Fleet
    from .workload import Workload

FAULTS = (
    "crash", "shutdown", "pause", "partition", "full restart", "cloud outage", "denied deletes", "burst", "full disk",
    "failing disk", "clock jump", "move",
)  # fmt: skip
BURST_WRITERS, BURST_WRITES = 8, 10

_SITE = EncoderIdentity.declared("site", "1")
_CONTESTED_KEYS = [numbered_key(number, _SITE) for number in range(304, 310)]
_SITE_FILLER = [numbered_key(number, _SITE) for number in range(1000, 1100)]
# Deleting these repeatedly writes 340 KB to the write log, which uses up the space that the log has allocated.
_LOG_FILLER, _LOG_FILLER_REPEATS = [numbered_key(number, BULK).packed for number in range(2000, 2256)], 18


class HistoryFaults:
    """Applies the faults in `FAULTS`. Several may overlap. `create_site` returns another fleet of the given size."""

    def __init__(
        self, fleet: Fleet, workload: Workload, rng: random.Random, create_site: Callable[[int], Fleet]
    ) -> None:
        self.moved_at = -math.inf
        """When a device last left for another site."""
        self._fleet = fleet
        self._injector = FaultInjector(fleet)
        self._injector.listeners.append(self._on_fault)
        self._cluster = fleet.cluster
        self._devices = range(len(fleet.cluster.nodes))
        self._workload = workload
        self._rng = rng
        self._create_site = create_site
        self._unused_keys = itertools.count(3000)
        self._now = asyncio.get_running_loop().time

    async def inject(self, fault: str) -> None:
        """Apply the named fault after a random delay, with a random victim and duration."""
        await asyncio.sleep(self._rng.uniform(0, 4))
        if not (available := self._fleet.responsive_devices()):
            return
        self._workload.events[fault] += 1
        victim, duration_s = self._rng.choice(available), self._rng.choice([0.3, 3.0, 12.0, 30.0])
        match fault:
            case "crash":
                await self._injector.restart(victim, duration_s, self._rng.choice(CRASHES))
            case "shutdown":
                await self._injector.restart(victim, duration_s, FaultKind.SHUTDOWN)
            case "full restart":
                await self._restart_all(available, CRASHES)
            case "pause":
                await self._injector.pause(victim, duration_s)
            case "partition":
                with self._injector.partition(*self._rng.sample(self._devices, self._rng.randint(1, 2))):
                    await asyncio.sleep(duration_s)
            case "cloud outage":
                with self._injector.cloud_outage():
                    await asyncio.sleep(duration_s)
            case "denied deletes":
                self._fleet.bucket.denies_deletes = True
            case "burst":
                await self._write_around(victim)
            case "full disk" | "failing disk":
                others = [device for device in self._devices if device != victim]
                devices, duration_s = self._rng.choice([[victim], others, self._devices]), min(duration_s, 12.0)
                breaking = self._break_disks(devices, duration_s, is_full=fault == "full disk")
                # A device that is off meanwhile brings back whatever the others fail to remember having deleted.
                absent = [] if victim in devices else [self._injector.restart(victim, duration_s + 8, FaultKind.KILL)]
                await asyncio.gather(*absent, breaking)
            case "clock jump":
                await self._jump_clock(victim, duration_s)
            case "move":
                await self._move(victim)

    # Outages

    @asynccontextmanager
    async def absence(self, device: int, *, is_cut_off: bool) -> AsyncIterator[None]:
        """Keep `device` away during the block. If it `is_cut_off`, it goes on running and can reach the bucket."""
        if is_cut_off:
            with self._injector.partition(device):
                yield
        else:
            async with self._injector.stopped(device, self._rng.choice(STOPS)):
                yield

    async def _restart_all(self, devices: Sequence[int], ways: Sequence[FaultKind]) -> None:
        rng, restart = self._rng, self._injector.restart
        await asyncio.gather(*(restart(device, rng.uniform(0, 6), rng.choice(ways)) for device in devices))

    def _on_fault(self, fault: Fault) -> None:
        if fault.kind in ABSENCES:
            self._workload.outages.append(fault)
        if fault.kind in STOPS:
            for device in fault.side:
                self._excuse_unsaved(device, fault.kind)

    def _excuse_unsaved(self, device: int, how: FaultKind) -> None:
        """Allow a stopping `device` to lose the writes that it could not save or had not synced."""
        is_clean, is_power_cut = how is FaultKind.SHUTDOWN, how is FaultKind.POWER_CUT
        bad_periods = [each for each in self._workload.bad_disks[device] if each.ended_at > self._now()]
        bad_since = min((period.started_at for period in bad_periods), default=math.inf)
        unsynced_since = min(bad_since, math.inf if is_clean else self._now()) - UNSYNCED_S
        for write in self._workload.all_writes():
            if write.acknowledged_at == math.inf and write.started_at >= bad_since:
                write.unrecorded.add(device)
            if write.acknowledged_at > unsynced_since and not (write.is_durable and write.coordinator == device):
                write.replicas.discard(device)
                if is_power_cut or write.acknowledged_at >= bad_since:
                    write.forgetful.add(device)
                write.is_saved &= not is_power_cut

    # Bursts

    async def _write_around(self, absent: int) -> None:
        """Write a burst that `absent` misses, and then let it rewrite some of the keys before it can catch up."""
        others = [device for device in self._fleet.responsive_devices() if device != absent]
        if not others:
            return
        keys = self._rng.choice([BULK_KEYS, BULK_KEYS[:1]])
        if self._rng.random() < 0.7:
            with self._injector.partition(absent):
                await self._write_burst(keys, others[0])
                await asyncio.sleep(1)
                await self._rewrite(keys[-4:], absent)
            return
        absence = await self._injector.stop(absent, FaultKind.SHUTDOWN)
        await self._write_burst(keys, others[0])
        downtimes = asyncio.gather(*(self._injector.restart(device, 8.0, FaultKind.SHUTDOWN) for device in others))
        await asyncio.sleep(3)
        await self._cluster.restart(absent)
        await self._rewrite(keys[-4:], absent)
        await downtimes
        absence.ended_at = self._now()

    async def _write_burst(self, keys: Sequence[FeatureKey], device: int) -> None:
        """Put `keys` in turn, as fast as `device` acknowledges them."""

        async def write(first: int) -> None:
            for number in range(first, BURST_WRITERS * BURST_WRITES, BURST_WRITERS):
                await self._workload.put(keys[number % len(keys)], device)

        await asyncio.gather(*map(write, range(BURST_WRITERS)))

    async def _rewrite(self, keys: Sequence[FeatureKey], device: int | None = None) -> None:
        """Overwrite or delete each of `keys`."""
        actions = self._workload.put, self._workload.delete
        await asyncio.gather(*(self._rng.choice(actions)(key, device=device) for key in keys))

    # Disks and clocks

    async def _break_disks(self, devices: Sequence[int], duration_s: float, *, is_full: bool) -> None:
        """Make the disks of `devices` full or failing. Usually, restart the nodes before the disks recover."""
        period = Outage(devices, self._now())
        for device in devices:
            self._workload.bad_disks[device].append(period)
        for write in self._workload.all_writes():
            if write.acknowledged_at > self._now() - UNSYNCED_S:
                write.replicas.difference_update(devices)
        with self._injector.broken_disks(devices, is_full=is_full):
            if is_full and not self._fleet.has_cloud:  # Repeating these deletes in a bucket would triple the run time.
                await self._fill_write_logs()
            histories = self._workload.histories
            await self._rewrite([key for key in KEYS if key in histories and histories[key].writes[-1].value][-8:])
            await asyncio.sleep(duration_s)
            if self._rng.random() < 0.8:
                await self._restart_all(devices, [self._rng.choice(STOPS)])
        period.ended_at = self._now() + DISK_RECOVERY_S

    async def _fill_write_logs(self) -> None:
        async def delete(device: int) -> None:
            await self._cluster.nodes[device].writes.delete(_LOG_FILLER)

        self._workload.record([], BULK)
        for _ in range(_LOG_FILLER_REPEATS):
            for device in self._fleet.responsive_devices()[:1]:
                await asyncio.wait([self._fleet.serve(device, delete, device)])

    async def _jump_clock(self, device: int, duration_s: float) -> None:
        """Move the wall clock of `device` by between a minute and the whole Unix era, for `duration_s`."""
        errors_s, workload = self._cluster.clock_errors_s, self._workload
        jump_s, wrong_until = self._rng.choice([-1.8e9, -60.0, 60.0, 3e7]), workload.clocks_wrong_until
        errors_s[device], workload.clocks_wrong_until = errors_s.get(device, 0.0) + jump_s, math.inf
        await asyncio.sleep(duration_s)
        errors_s[device] -= jump_s
        # Writes that were dated in the future postdate their successors until that time has come.
        workload.clocks_wrong_until = max(wrong_until, self._now() + max(jump_s, 0.0))

    # Other sites

    async def _move(self, device: int) -> None:
        """Take `device` to a site where it works alone or in another cluster, overflow its tombstones, and return it.

        Both sites write some of the same keys. Those writes have no order, but the values must converge.
        """
        residents = self._rng.choice([0, 2])
        site = self._create_site(residents)
        async with self._injector.stopped(device, FaultKind.SHUTDOWN):
            self.moved_at = self._now()
            for write in self._workload.all_writes():
                write.replicas.discard(device)  # The other cluster may take its entries over.
            async with site.cluster:
                nodes = site.cluster.nodes
                own_keys = [numbered_key(next(self._unused_keys), _SITE) for _ in range(2 * residents)]
                kept = {key: await self._put_unordered(nodes[0], key) for key in own_keys}
                visitor = await site.admit(self._fleet, device)
                await asyncio.sleep(RECONNECT_S)
                await self._check_kept(kept, nodes[:residents])
                for key in _CONTESTED_KEYS:
                    at_home = [self._cluster.nodes[other] for other in self._fleet.responsive_devices()[:1]]
                    for node in self._rng.sample([nodes[0], *at_home], 1 + len(at_home)):
                        with suppress(asyncio.CancelledError):  # Another fault may stop the node.
                            await self._put_unordered(node, key)
                self._workload.record([], _SITE)
                # Image deletes name every encoder. Only in another cluster can they be of no concern to this one.
                with suppress(NotSaved):
                    await nodes[0].writes.delete([key.digest if residents else key.packed for key in _SITE_FILLER])
                await asyncio.sleep(RECONNECT_S)
                await site.shut_down(visitor)

    async def _put_unordered(self, node: Node, key: FeatureKey) -> int:
        """Put a new value without recording an acknowledgment, and return the value."""
        value = self._workload.record([key], _SITE, has_value=True).value
        assert value is not None
        with suppress(NotSaved):
            await node.writes.put(numbered_payload(key, value))
        return value

    async def _check_kept(self, values: dict[FeatureKey, int], nodes: Sequence[Node]) -> None:
        """Check that a visitor has not cost `nodes` their entries."""
        for key, value in values.items():
            for node in nodes:
                found = None
                with suppress(InconclusiveMiss):
                    found = await read_one(node, key)
                if found is None or value_of(found.payload) != value:
                    self._workload.report(key, f"lost write: another cluster lost put {value} when a device joined it")
