"""Runs concurrent writes and reads through all nodes while it injects faults.

A run consists of rounds. Each round applies one or two faults under load and checks every read. It then lets the
cluster settle and checks that the nodes agree, that no write was lost, and that replaced values have been erased.
The seed determines everything, so a failure can be replayed.
"""

from __future__ import annotations

import asyncio
import math
import random
from collections.abc import Sequence
from typing import Any

from ....common.tasks import spawn
from ....compat import aio
from ....node.node import Node
from ....node.ordering.write_order import Gaps
from ....node.peers.inconclusive import InconclusiveMiss
from ....node.peers.peers import WRITE_LIMIT_S
from ....protocol.keys import FeatureKey
from ...machines import virtual_time
from ...world import InvariantViolation
from .fleet import DISK_BYTES, Fleet, checked_network, draw_queue_bytes
from .history import History, RecordedWrite
from .history_faults import FAULTS, SMALL_TABLE, HistoryFaults
from .injector import UNSYNCED_S
from .numbered import NumberedEncoder, pack_exactly, values_in
from .numbered import numbered_key as numbered_key
from .numbered import numbered_payload as numbered_payload
from .numbered import value_of as value_of
from .other_site import OtherSite
from .workload import IDLE_KEYS, KEYS, MODEL, Workload

SETTLE_S = 60.0
SMALL_QUEUE = 4
DISK_WRITE_S = 0.002  # Otherwise, a crash would almost never fall between two steps of a durable put.
# By the seed modulo 5. Only these faults can lose a durable value or push stamps ahead, and too few seeds draw them.
FIRST_FAULTS = {2: "full restart", 3: "failing writes"}


def check_history(seed: int, rounds: int = 3, faults: Sequence[str] = FAULTS) -> dict[str, int]:
    """Run one random history and return its event counts.

    Raises:
        InvariantViolation: If a guarantee was violated. The message includes the seed.
    """
    return virtual_time.run(HistoryChecker(seed, faults).run(rounds))


def is_any_outrun(writes: Sequence[RecordedWrite]) -> bool:
    """Return whether more than a quarter of a small table of writes began and ended while one was in flight.

    A member then discards tombstones that follow one which it lacks. That one may have named any encoder.
    """
    ordered = [write for write in writes if not write.is_fill]
    for write in ordered:
        ended_at = min(write.acknowledged_at, write.started_at + WRITE_LIMIT_S)
        inside = [
            other for other in ordered if write.started_at < other.started_at and other.acknowledged_at < ended_at
        ]
        if len(inside) > SMALL_TABLE // 4:
            return True
    return False


class HistoryChecker:
    """Generates and checks one history. At least every third seed has tables that overflow.

    Odd seeds have a cloud tier, which they share with another site. Half of the fleets have one device with eight times
    the disk of the others, and only some devices run the encoder.
    """

    def __init__(self, seed: int, faults: Sequence[str]) -> None:
        self._seed = seed
        self._faults = faults
        self._rng = random.Random(f"{seed}:history")
        devices = range(self._rng.randint(3, 5))
        # Wrong values have come from a slow link together with small tables, so most such links get them.
        self._overflows = seed % 3 == 2 or (seed % 7 == 1 and seed % 5 != 0)
        limits: dict[str, Any] = {"queue_bytes": draw_queue_bytes(seed)}
        if self._overflows:
            limits = {"queue_max": SMALL_QUEUE, "tombstones_max": SMALL_TABLE}
        memory_bytes = self._rng.choice([30_000, 2_000_000])
        encode_times_s = [0.05, *self._rng.choices([None, 0.001, 2.0], k=len(devices) - 1)]
        encoders = [None if time_s is None else NumberedEncoder(MODEL, time_s) for time_s in encode_times_s]
        self._fleet = Fleet(
            len(devices),
            seed=seed,
            has_cloud=bool(seed % 2),
            disk_bytes={self._rng.choice(devices): self._rng.choice([1, 8]) * DISK_BYTES},
            disk_write_s=DISK_WRITE_S,
            remembers_peers=self._rng.random() < 0.75,
            remembers_versions=True,
            memory_bytes=memory_bytes,
            encoder=dict(enumerate(encoders)).get,
            pack=lambda device: pack_exactly,
            **checked_network(seed),
            **limits,
        )
        self._cluster = self._fleet.cluster
        if self._rng.random() < 0.5:  # Most guarantees must not depend on correct clocks.
            self._cluster.clock_errors_s = {device: self._rng.uniform(-1e6, 1e6) for device in devices}
        self._distrusting: set[int] = set()  # The devices that have distrusted their data in this round.
        self._cluster.start_listeners.append(self._watch_distrust)

    def _watch_distrust(self, device: int, node: Node) -> None:
        compare = node.order.compare

        def compare_and_record(*arguments: Any, **options: Any) -> Gaps:
            gaps = compare(*arguments, **options)
            if gaps.limits:
                self._distrusting.add(device)
            return gaps

        node.order.compare = compare_and_record  # type: ignore[method-assign]

    async def run(self, rounds: int) -> dict[str, int]:
        """Run `rounds` rounds of load and faults and return the event counts.

        Raises `InvariantViolation` on failure.
        """
        async with self._cluster:
            workload = Workload(
                self._fleet, self._rng, deletes_images=self._rng.random() < 0.5, has_slow_clients=self._seed % 5 == 4
            )
            faults = HistoryFaults(self._fleet, workload, self._rng)
            names = faults.injector.applicable(self._faults)
            other_site = OtherSite(self._fleet, workload, faults, self._rng)
            await asyncio.gather(*map(workload.put, [*IDLE_KEYS, *KEYS[::2]]))
            await asyncio.sleep(UNSYNCED_S)
            for number in range(rounds):
                first_write, began_at = len(workload.writes), asyncio.get_running_loop().time()
                if self._fleet.has_cloud and (not other_site.uploads or self._rng.random() < 0.5):
                    await other_site.upload_after_a_clear()
                load = spawn(workload.generate())
                await asyncio.sleep(3)
                chosen = self._rng.sample(names, min(len(names), self._rng.randint(1, 2)))
                first = FIRST_FAULTS.get(self._seed % 5, "")
                if number == 0 and first in set(names).difference(chosen):
                    chosen[0] = first
                await asyncio.gather(*map(faults.inject, chosen))
                await asyncio.sleep(self._rng.uniform(0, 8))
                load.cancel()
                await workload.finish()
                await asyncio.sleep(SETTLE_S / 2)
                for device in faults.injector.departed():
                    await faults.injector.retire(device)
                    workload.remove_device(device)
                await workload.settle_refusal()
                await asyncio.sleep(SETTLE_S / 2)
                await self._wait_for_trims()
                # Large tables discard nothing, so only what a device took to another site can have been discarded.
                discardable_until = math.inf if self._overflows else faults.moved_at
                self._excuse_distrust(workload, first_write, discardable_until, faults.injector.had_slow_link(began_at))
                workload.mark_forks()
                await self._check_settled(workload, faults, other_site)
                if workload.violations:
                    raise InvariantViolation(f"{workload.violations[0]} (seed {self._seed})")
                self._fleet.checks.raise_if_violated(self._seed)
        return dict(workload.events) | self._fleet.checks.events

    async def _wait_for_trims(self) -> None:
        """Wait for pending tombstone garbage collection, so that a temporary miss is not reported as divergence.

        1. A device returns from another site with a tombstone that is due for removal, and sends it to one member.
        2. That node keeps the tombstone until its background deletes finish, which a test may have slowed down.
        3. Until then, it misses a key that the others still serve.

        See seed 10 of `test_guarantees_hold_while_sweeps_are_slow`.
        """
        for node in self._fleet.running_nodes():
            if sweeps := len(node.store.sweeps.active):
                async with aio.timeout(SETTLE_S * sweeps):  # They take turns.
                    while node.order.trimmer.needs_trim:  # noqa: ASYNC110
                        await asyncio.sleep(1)

    def _excuse_distrust(
        self, workload: Workload, first_write: int, discardable_until: float, had_slow_link: bool
    ) -> None:
        """Allow each device that distrusted its data to have lost the encoders whose writes it could have missed.

        A disk that was out of order has missed writes too, even if its node has not. A node that started without
        that disk cannot tell which ones, so it may lose any encoder whose tombstones were then discarded.
        """
        discardable = [each for each in workload.writes[first_write:] if each.write.started_at <= discardable_until]
        for device in range(len(self._cluster.nodes)):
            unsaved = [each for each in discardable if workload.had_bad_disk(device, each.write.started_at)]
            if unsaved and device in self._fleet.started_without_log:
                unsaved = [each for each in workload.writes if each.write.started_at <= discardable_until]
            self._fleet.started_without_log.discard(device)
            encoders = {encoder for encoder, _ in unsaved}
            if device in self._distrusting:
                self._distrusting.remove(device)
                workload.events["device that distrusted its data"] += 1
                encoders |= {encoder for encoder, write in discardable if not write.is_known_to(device)}
                if self._overflows and had_slow_link and is_any_outrun([each for _, each in discardable]):
                    encoders.add(None)
            for encoder, write in workload.writes:
                if encoder in encoders or None in encoders:
                    write.excuse_loss([device])

    async def _check_settled(self, workload: Workload, faults: HistoryFaults, other_site: OtherSite) -> None:
        """Check every key on the healed cluster, and check that no file or object still contains a replaced value."""
        for node in self._fleet.running_nodes():
            self._fleet.checks.check_superseded(node)
        retainable = await asyncio.gather(*(self._check_key(workload, key) for key in workload.histories))
        await other_site.check_settled()
        current = {value for values in retainable for value in values}
        current.update(write.value for write in other_site.uploads.values())
        for node in self._fleet.running_nodes():
            if node.store.sweeps.active:  # A test may have slowed the sweeps down.
                await aio.wait_for(node.store.sweeps.wait_until_erased(), SETTLE_S)
        lost_puts = {value for history in workload.histories.values() for value in history.find_lost_puts(current)}
        retired = set(range(len(self._cluster.nodes))).difference(self._fleet.running_devices())
        for name, content in self._fleet.files(without=retired):
            if name in self._fleet.bucket.objects and faults.has_lost_cloud_changes():
                workload.skip("erasure of an object after all nodes lost a cloud change")
                continue
            replaced = values_in(content) - current
            if replaced and replaced <= lost_puts and name in self._fleet.bucket.objects:
                workload.skip("erasure of a lost put that a fill must not replace in the bucket")
            elif replaced:
                write = next(write for write in workload.all_writes() if write.value in replaced)
                workload.report(None, f"not erased: {name} still contains ({write})")

    async def _check_key(self, workload: Workload, key: FeatureKey) -> set[int | None]:
        """Check that all devices agree on a legal value for `key`, and return the values that may remain in storage."""
        history = workload.histories[key]
        remembers_miss = [node.store.cloud.is_known_missing(key.packed) for node in self._fleet.running_nodes()]
        is_local = any(key.packed in node.store for node in self._fleet.running_nodes())
        try:
            values = [await workload.read(key, device) for device in self._fleet.running_devices()]
        except InconclusiveMiss as error:
            workload.report(key, f"no response from a healed cluster: {error}")
            return set()
        if not is_local and any(values):  # A node remembers a cloud miss for a minute, even if a late upload follows.
            workload.skip("remembered miss of the bucket", sum(remembers_miss))
            values = [value for value, may_miss in zip(values, remembers_miss, strict=True) if value or not may_miss]
        orphans = self._find_orphans(history)
        workload.skip("refused put that only the bucket has", len(orphans))
        for excuse in history.list_settled_excuses():
            workload.skip(excuse)
        workload.events["check of a settled key"] += 1
        workload.events["check of a durable key"] += history.find_durable_put() is not None
        workload.report(key, history.check_settled(values, orphans))
        return history.retainable(values)

    def _find_orphans(self, history: History) -> set[int]:
        """Return the values of the refused puts that are in the bucket, although every device has lost its record."""
        lost = {write.value for write in history.writes if write.is_refused_and_lost}
        stored = map(values_in, self._fleet.bucket.objects.values() if lost else ())
        return {value for values in stored for value in values if value in lost}
