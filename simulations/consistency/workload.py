"""Sends puts, deletes, clears, fills and gets to a fleet, records them, and checks each read against its history."""

from __future__ import annotations

import asyncio
import itertools
import math
import random
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from ...common.tasks import TaskSet
from ...node.inconclusive import InconclusiveMiss
from ...node.writes.errors import NotSaved
from ...protocol.fences import WINDOW_S, Fence, FenceExpired
from ...protocol.keys import EncoderIdentity, FeatureKey
from .client import FailoverClient, NoResponse
from .history import History, Outage, RecordedWrite, find_reachable
from .numbered import numbered_key, numbered_payload, value_of

if TYPE_CHECKING:
    from ...node.node import Node
    from .fleet import Fleet

CLIENTS = 4
SESSION_INTERVAL_S = 0.3
CLOCK_RESOLUTION_S = 0.1  # Correct clocks order writes that are at least this far apart.

CLEARED, IDLE, BULK = (EncoderIdentity.declared(name, "1") for name in ("cleared", "idle", "bulk"))
KEYS = [numbered_key(number) for number in range(64)]
HOT_KEYS = KEYS[:4]
CLEARED_KEYS = [numbered_key(number, CLEARED) for number in range(100, 110)]
FILLED_KEYS = [numbered_key(number, CLEARED) for number in range(110, 120)]
IDLE_KEYS = [numbered_key(number, IDLE) for number in range(120, 126)]
"""These are written once, before the first fault."""
BULK_KEYS = [numbered_key(number, BULK) for number in range(200, 256)]


class _Outcome(NamedTuple):
    """An attempt that a node has completed, whether or not its response arrived."""

    witnesses: set[int]
    is_durable: bool
    ended_at: float


class Workload:
    """The clients of one fleet, and everything that they have observed. Faults report their effects here."""

    def __init__(self, fleet: Fleet, rng: random.Random, *, deletes_images: bool) -> None:
        self.histories: dict[FeatureKey, History] = {}
        self.writes: list[tuple[EncoderIdentity | None, RecordedWrite]] = []
        """Every write, with the encoder that it names. The delete of an image names them all, and has None."""
        self.outages: list[Outage] = []
        self.bad_disks: dict[int, list[Outage]] = {device: [] for device in fleet.running_devices()}
        """When each device may have been unable to save a write."""
        self.clocks_wrong_until = 0.0
        self.events: Counter[str] = Counter()
        self.violations: list[str] = []
        self._fleet = fleet
        self._devices = set(fleet.running_devices())
        self._nodes = fleet.cluster.nodes
        self._rng = rng
        self._deletes_images = deletes_images
        self._clients = [FailoverClient(f"c{number}", fleet, rng, self.events) for number in range(CLIENTS)]
        self._values = itertools.count(1)
        self._sessions: TaskSet[None] = TaskSet()
        self._now = asyncio.get_running_loop().time

    async def generate(self) -> None:
        """Start sessions at random intervals until canceled."""
        rng = self._rng
        while True:
            await asyncio.sleep(rng.expovariate(1 / SESSION_INTERVAL_S))
            (keys,) = rng.choices([HOT_KEYS, KEYS, CLEARED_KEYS, FILLED_KEYS], [3, 4, 1, 2])
            key = rng.choice(keys)
            for _ in range(rng.randint(1, 3)):
                self._sessions.start(self._run_session(rng.choice(self._clients), key))

    async def finish(self) -> None:
        """Wait for the sessions that have started."""
        await asyncio.gather(*self._sessions)

    async def _run_session(self, client: FailoverClient, key: FeatureKey) -> None:
        """Send two requests for `key` back to back, each through a random node."""
        for _ in range(2):
            dice = self._rng.random()
            if dice < 0.02 and key.encoder == CLEARED:
                await self._clear(client)
            elif dice < (0.3 if key in FILLED_KEYS else 0.1):
                await self.delete(key, client=client)
            elif dice < 0.4 and key not in FILLED_KEYS:
                await self.put(key, client=client)
            elif devices := self._fleet.responsive_devices():
                with suppress(InconclusiveMiss, asyncio.CancelledError):  # A node that stops cancels its requests.
                    if await self.read(key, device := self._rng.choice(devices)) is None and key in FILLED_KEYS:
                        await self._fill(key, device, client)

    async def read(self, key: FeatureKey, device: int) -> int | None:
        """Read `key` through `device`, check the result against the history, and return it (None on a miss)."""
        lookup, started_at = self._nodes[device].lookup, self._now()
        found = await lookup.get(key) if self._rng.random() < 0.8 else (await lookup.get_many([key])).get(key)
        self.events["checked read"] += 1
        if found is None:
            return None
        value = value_of(found.payload)
        self.report(key, self.histories.get(key, History()).check_read(value, [device], started_at))
        return value

    async def put(self, key: FeatureKey, device: int | None = None, client: FailoverClient | None = None) -> None:
        """Put a new value under `key`, through `device` or a random node."""
        write = self.record([key], key.encoder, has_value=True)
        assert write.value is not None
        payload, wants_durable = numbered_payload(key, write.value), self._rng.random() < 0.3

        async def send(node: Node, fence: Fence | None) -> bool:
            stored = await node.writes.put(payload, fence=fence)
            return wants_durable and await node.writes.make_durable(stored.payload)

        if await self._send("ordered put", write, send, device, client):
            for other in self._fleet.running_devices():
                held = self._nodes[other].store.peek(key.packed)
                is_held = other == write.coordinator or (held is not None and value_of(held) == write.value)
                if is_held and not self.had_bad_disk(other, write.started_at):
                    write.replicas.add(other)

    async def delete(self, key: FeatureKey, device: int | None = None, client: FailoverClient | None = None) -> None:
        """Delete `key` or its image, through `device` or a random node."""
        by_image, wants_durable = self._deletes_images and self._rng.random() < 0.5, self._rng.random() < 0.3
        write = self.record([key], None if by_image else key.encoder)

        async def send(node: Node, fence: Fence | None) -> bool:
            await node.writes.delete([key.digest if by_image else key.packed], "", fence=fence)
            return wants_durable and await node.writes.flush()

        await self._send("ordered delete", write, send, device, client)

    async def _clear(self, client: FailoverClient) -> None:
        async def send(node: Node, fence: Fence | None) -> bool:
            await node.invalidator.clear(CLEARED.name, fence=fence)
            return False

        await self._send("clear", self.record([*CLEARED_KEYS, *FILLED_KEYS], CLEARED), send, None, client)

    async def _fill(self, key: FeatureKey, device: int, client: FailoverClient) -> None:
        """Compute and store features for `key`, which has just missed on `device`."""
        write, since = self.record([key], key.encoder, has_value=True), self._nodes[device].order.clock
        assert write.value is not None
        payload = numbered_payload(key, write.value)
        write.is_fill, write.coordinator, write.witnesses = True, device, {device}
        self._acknowledge(write)

        async def attempt(target: int, fence: Fence | None) -> None:
            stored = await self._nodes[target].writes.put(payload, fence=fence, since=since, is_fill=True)
            self.events["fill" if stored.copies else "overtaken fill"] += 1

        await asyncio.sleep(self._rng.choice([0.01, 1.0, 4.0]))
        with suppress(NoResponse, NotSaved):
            await client.send(attempt, device)

    def record(
        self, keys: list[FeatureKey], encoder: EncoderIdentity | None, *, has_value: bool = False
    ) -> RecordedWrite:
        """Add a write that starts now to the histories of `keys`. Until it is acknowledged, it promises nothing."""
        write = RecordedWrite(next(self._values) if has_value else None, -1, self._now())
        self.writes.append((encoder, write))
        for key in keys:
            self.histories.setdefault(key, History()).writes.append(write)
        return write

    async def _send(
        self,
        event: str,
        write: RecordedWrite,
        send: Callable[[Node, Fence | None], Awaitable[bool]],
        device: int | None,
        client: FailoverClient | None,
    ) -> bool:
        """Send a write, and return whether it was acknowledged. `send` returns whether it made the write durable."""
        client = client or self._rng.choice(self._clients)
        write.client = client.name
        outcomes: dict[int, _Outcome] = {}

        async def attempt(target: int, fence: Fence | None) -> None:
            node, started_at = self._nodes[target], self._now()
            members = {node.id, *node.membership.in_ring_ids}
            try:
                is_durable = await send(node, fence)
            except NotSaved:
                if not self.had_bad_disk(target, started_at):
                    self.report(None, f"needless refusal: n{target} has a healthy disk, but did not save ({write})")
                raise
            peers = [other for other in self._fleet.running_devices() if self._nodes[other].id in members]
            witnesses = find_reachable(target, peers, self.outages, started_at, self._now())
            outcomes[target] = _Outcome(witnesses, is_durable, self._now())

        try:
            write.coordinator = await client.send(attempt, device, fails_over=self._rng.random() < 0.8)
        except NoResponse:
            write.abandoned_at = self._now()
        except NotSaved:
            self.events["refused removal"] += 1
        except FenceExpired as error:
            self.report(None, f"no progress: {error} ({write})")
        else:
            self.events[event] += 1
            write.witnesses, write.is_durable, _ = outcomes[write.coordinator]
            write.is_saved = write.value is None
            self._acknowledge(write)
            first = next(iter(outcomes.values()))
            everyone = find_reachable(write.coordinator, self._devices, self.outages, write.started_at, self._now())
            if first.witnesses == everyone == self._devices:
                write.applied_at = first.ended_at
        return write.acknowledged_at < math.inf

    def _acknowledge(self, write: RecordedWrite) -> None:
        write.acknowledged_at = self._now()
        if write.started_at >= self.clocks_wrong_until:
            # An attempt that a stopping node cut short stays valid for a while, and its retry must be dated after that.
            postdated_until = max(client.reset_at for client in self._clients) + WINDOW_S
            write.outdated_at = max(self._now(), postdated_until) + CLOCK_RESOLUTION_S

    def had_bad_disk(self, device: int, since: float) -> bool:
        """Return whether `device` may have been unable to save a write at any time after `since`."""
        return any(period.ended_at > since for period in self.bad_disks[device])

    def all_writes(self) -> Iterator[RecordedWrite]:
        return (write for _, write in self.writes)

    def report(self, key: FeatureKey | None, violation: str | None) -> None:
        """Record `violation` unless it is None."""
        if violation is not None:
            place = "" if key is None else f" key {key.digest.hex()[:8]} of {key.encoder.name}"
            self.violations.append(f"{violation};{place} at {self._now():.3f} s")
