"""Runs concurrent puts, deletes and gets through all nodes while it injects faults.

A run consists of rounds. Each round applies one or two faults under load and checks every read. It then lets the
cluster settle and checks that the nodes agree, that no write was lost, and that replaced values have been erased.
The seed determines everything, so a failure can be replayed.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
import re
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

import numpy as np

from ...common.tasks import TaskSet
from ...node.inconclusive import InconclusiveMiss
from ...protocol import payload as payloads
from ...protocol.keys import EncoderIdentity, FeatureKey, digest_of
from ..machines import virtual_time
from ..world import InvariantViolation
from .fleet import Fleet
from .history import History, RecordedWrite

FAULTS = ("crash", "shutdown", "pause", "partition", "full restart", "cloud outage", "denied deletes")
HOT_KEYS, KEYS = 4, 120
BURST_INTERVAL_S = 0.15
RECONNECT_S = 5.0  # A device counts as reachable again this long after a fault ends.
UNSYNCED_S = 5.0  # A crash may lose what a device stored this recently, unless the write was durable.
SETTLE_S = 60.0
SMALL_TABLE, SMALL_QUEUE = 48, 4

_ENCODER = EncoderIdentity.declared("numbered", "1")
_VALUE = re.compile(rb"value=(\d{10})")


def check_history(seed: int, rounds: int = 3, faults: Sequence[str] = FAULTS) -> dict[str, int]:
    """Run one random history and return its event counts.

    Raises:
        InvariantViolation: If a guarantee was violated. The message includes the seed.
    """
    return virtual_time.run(HistoryChecker(seed, faults).run(rounds))


def numbered_key(number: int) -> FeatureKey:
    """Return a deterministic cache key for `number`."""
    return FeatureKey(digest_of(b"key %d" % number), _ENCODER)


def numbered_payload(key: FeatureKey, value: int) -> payloads.Payload:
    """Return features whose raw bytes spell `value`. Odd values have metadata, which selects payload format 2."""
    array = np.frombuffer(b"value=%010d" % value, np.float32).reshape(1, 4)
    return payloads.encode(array, key, exact=True, note={"parity": "odd"} if value % 2 else {})


def value_of(payload: payloads.Payload) -> int:
    """Return the value that `numbered_payload` stored in `payload`."""
    return int(payload.array().tobytes().removeprefix(b"value="))


class HistoryChecker:
    """Generates and checks one history. Odd seeds have a cloud tier; every third seed has tables that overflow."""

    def __init__(self, seed: int, faults: Sequence[str]) -> None:
        self._seed = seed
        self._faults = faults
        self._rng = random.Random(f"{seed}:history")
        self._devices = range(self._rng.randint(3, 5))
        self._overflows = seed % 3 == 2
        limits = {"queue_max": SMALL_QUEUE, "tombstones_max": SMALL_TABLE} if self._overflows else {}
        memory_bytes = self._rng.choice([30_000, 2_000_000])
        self._fleet = Fleet(
            len(self._devices), seed=seed, has_cloud=bool(seed % 2), memory_bytes=memory_bytes, **limits
        )
        self._cluster = self._fleet.cluster
        if self._rng.random() < 0.75:  # The order must not depend on correct clocks.
            self._cluster.clock_errors_s = {device: self._rng.uniform(-1e6, 1e6) for device in self._devices}
        self._histories: defaultdict[int, History] = defaultdict(History)
        self._values = itertools.count(1)
        self._paused: set[int] = set()
        self._separations: dict[frozenset[int], float] = {}  # One side of a fault, and when it is reachable again.
        self._missed: dict[int, list[int]] = {}
        self._requests: TaskSet[None] = TaskSet()
        self._events: Counter[str] = Counter()
        self._violations: list[str] = []

    async def run(self, rounds: int) -> dict[str, int]:
        """Run `rounds` rounds of load and faults and return the event counts.

        Raises `InvariantViolation` on failure.
        """
        async with self._cluster:
            for _ in range(rounds):
                load = asyncio.ensure_future(self._generate_load())
                await asyncio.sleep(3)
                faults = self._rng.sample(self._faults, min(len(self._faults), self._rng.randint(1, 2)))
                await asyncio.gather(*map(self._inject, faults))
                await asyncio.sleep(self._rng.uniform(0, 8))
                load.cancel()
                await asyncio.gather(*self._requests)
                await asyncio.sleep(SETTLE_S)
                await self._check_settled()
                if self._violations:
                    raise InvariantViolation(f"{self._violations[0]} (seed {self._seed})")
        return dict(self._events)

    # Requests

    async def _generate_load(self) -> None:
        while True:
            await asyncio.sleep(self._rng.expovariate(1 / BURST_INTERVAL_S))
            key = self._rng.randrange(self._rng.choice([HOT_KEYS, KEYS]))
            for _ in range(self._rng.randint(1, 3)):
                self._requests.start(self._run_session(key))

    async def _run_session(self, key: int) -> None:
        """Send two requests for `key` back to back, each through a random node."""
        for _ in range(2):
            if not (available := self._available_devices()):
                return
            device, dice = self._rng.choice(available), self._rng.random()
            with suppress(InconclusiveMiss, asyncio.CancelledError):  # A node that stops cancels its requests.
                if dice < 0.4:
                    await self._write(device, key, next(self._values) if dice < 0.3 else None)
                else:
                    await self._read(device, key)

    async def _write(self, device: int, number: int, value: int | None) -> None:
        """Put `value` under key `number`, or delete the key if it is None, and record the write in the history."""
        node, key = self._cluster.nodes[device], numbered_key(number)
        write = RecordedWrite(value, device, _now())
        self._histories[number].writes.append(write)
        members = {node.id, *node.membership.in_ring_ids}
        wants_durable = self._rng.random() < 0.3
        if value is None:
            await node.writes.delete([self._rng.choice([key.packed, key.digest])])
            write.is_durable = wants_durable and await node.writes.flush()
        else:
            stored = await node.writes.put(numbered_payload(key, value))
            write.is_durable = wants_durable and await node.writes.make_durable(stored.payload)
        if self._cluster.nodes[device] is not node or not self._cluster.is_running(device):
            return
        self._events["ordered delete" if value is None else "ordered put"] += 1
        write.acknowledged_at = _now()
        sides = [side for side, until in self._separations.items() if until > write.started_at]
        for other in filter(self._cluster.is_running, self._devices):
            peer = self._cluster.nodes[other]
            if peer.id in members and all((device in side) == (other in side) for side in sides):
                write.witnesses.add(other)
            held = peer.store.peek(key.packed)
            if value is not None and (other == device or (held is not None and value_of(held) == value)):
                write.replicas.add(other)

    async def _read(self, device: int, number: int) -> int | None:
        """Read key `number` through `device`, check the result against the history, and return it (None on a miss)."""
        lookup, key, started_at = self._cluster.nodes[device].lookup, numbered_key(number), _now()
        found = await lookup.get(key) if self._rng.random() < 0.8 else (await lookup.get_many([key])).get(key)
        self._events["checked read"] += 1
        if found is None:
            return None
        value = value_of(found.payload)
        self._record_violation(number, self._histories[number].check_read(value, device, started_at))
        return value

    def _available_devices(self) -> list[int]:
        return [device for device in self._devices if self._cluster.is_running(device) and device not in self._paused]

    # Faults

    async def _inject(self, fault: str) -> None:
        """Apply the named fault after a random delay, with a random victim and duration."""
        await asyncio.sleep(self._rng.uniform(0, 4))
        if not (available := self._available_devices()):
            return
        self._events[fault] += 1
        victim, duration_s = self._rng.choice(available), self._rng.choice([0.3, 3.0, 12.0, 30.0])
        network, bucket = self._cluster.network, self._fleet.bucket
        match fault:
            case "crash" | "shutdown":
                await self._restart(victim, duration_s, is_clean=fault == "shutdown")
            case "full restart":
                await asyncio.gather(*(self._restart(device, self._rng.uniform(0, 6)) for device in available))
            case "pause":
                with self._mark_unreachable(victim):
                    self._paused.add(victim)
                    network.freeze(f"n{victim}")
                    await asyncio.sleep(duration_s)
                    network.thaw(f"n{victim}")
                    self._paused.remove(victim)
            case "partition":
                side = self._rng.sample(self._devices, self._rng.randint(1, 2))
                with self._mark_unreachable(*side):
                    self._fleet.partition(*side)
                    await asyncio.sleep(duration_s)
                    network.heal()
            case "cloud outage":
                bucket.is_down = True
                await asyncio.sleep(duration_s)
                bucket.is_down = False
            case "denied deletes":
                bucket.denies_deletes = True

    async def _restart(self, device: int, downtime_s: float, *, is_clean: bool = False) -> None:
        """Stop `device` for `downtime_s`. Unless `is_clean`, crash it and allow it to lose its unsynced writes."""
        with self._mark_unreachable(device):
            if is_clean:
                await self._cluster.leave(device)
            else:
                is_power_cut = self._rng.random() < 0.5
                for write in self._all_writes():
                    is_synced = write.is_durable and write.coordinator == device
                    if not is_synced and write.acknowledged_at > _now() - UNSYNCED_S:
                        write.replicas.discard(device)
                        if is_power_cut:
                            write.witnesses.discard(device)
                await self._fleet.kill(device, is_power_cut=is_power_cut)
            await asyncio.sleep(downtime_s)
            await self._cluster.restart(device)

    @contextmanager
    def _mark_unreachable(self, *devices: int) -> Iterator[None]:
        """Record that `devices` are unreachable during the block and for `RECONNECT_S` afterward."""
        side = frozenset((*devices, -1 - len(self._separations)))  # The negative number keeps equal sides apart.
        self._separations[side] = math.inf
        yield
        self._separations[side] = _now() + RECONNECT_S

    def _all_writes(self) -> Iterator[RecordedWrite]:
        return (write for history in self._histories.values() for write in history.writes)

    # Checks after each round

    async def _check_settled(self) -> None:
        """Check every key on the healed cluster, and check that no file or object still contains a replaced value."""
        for device, node in enumerate(self._cluster.nodes):
            if self._overflows and (missed := node.order.missed.pack()) != self._missed.get(device, [0]):
                self._missed[device] = missed
                self._events["device that distrusted its data"] += 1
                for write in self._all_writes():
                    write.replicas.discard(device)
        current = set(await asyncio.gather(*map(self._check_key, list(self._histories))))
        for name, content in self._fleet.files():
            if replaced := {int(digits) for digits in _VALUE.findall(content)} - current:
                self._violations.append(f"not erased: {name} still contains value {min(replaced)}")

    async def _check_key(self, number: int) -> int | None:
        """Read key `number` through every device, check that they agree on a legal value, and return that value."""
        try:
            values = [await self._read(device, number) for device in self._devices]
        except InconclusiveMiss as error:
            self._record_violation(number, f"no response from a healed cluster: {error}")
            return None
        self._record_violation(number, self._histories[number].check_settled(values))
        return values[0]

    def _record_violation(self, key: int, violation: str | None) -> None:
        if violation is not None:
            self._violations.append(f"{violation}; key {key} at {_now():.3f} s")


def _now() -> float:
    return asyncio.get_running_loop().time()
