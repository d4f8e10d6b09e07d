"""Adds and removes labels on devices that lose sight of each other, and compares them once the cluster has healed.

Every device must then show each acknowledged label that was not removed, and no label whose removal was acknowledged.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress

import numpy as np

from ....common.tasks import start_call
from ....node.lookup.results import LookupScope
from ....protocol import payload as payloads
from ....protocol.errors import EdgeCacheError
from ....protocol.keys import SearchableKey, digest_of
from ....protocol.labels import LABELS_MAX, ImageLabel
from ....protocol.links import label_encoder
from ....protocol.payload import Payload
from ...machines import virtual_time
from ...machines.links import parse_link
from ...world import InvariantViolation
from ..consistency.fleet import Fleet
from ..consistency.injector import UNSYNCED_S
from .site import MODEL

DEVICES_MIN, DEVICES_MAX = 2, 5
IMAGES = 12
REMOVAL_SHARE = 0.25
DETECTION_S = 30.0  # By then, the members have declared a silent device dead.
SETTLE_S = 45.0


def _create_features(image: int) -> Payload:
    return payloads.encode(np.full((1, 4), image + 1, np.float32), SearchableKey(digest_of(b"%d" % image), MODEL))


class _Trial:
    """A cluster in two groups, `side` and `rest`, and what its devices have acknowledged."""

    def __init__(self, fault: str, seed: int) -> None:
        self.rng = random.Random(f"{seed}:labels:{fault}")
        size = self.rng.randint(DEVICES_MIN, DEVICES_MAX)
        link = parse_link(f"lan:delay_ms={self.rng.choice([1, 10])}")
        write_s = self.rng.choice([0.0, 0.01])
        self.fleet = Fleet(size, seed=seed, remembers_peers=True, disk_write_s=write_s, link=lambda index: link)
        self.nodes = self.fleet.cluster.nodes
        self.everyone = list(range(size))
        self.side = self.rng.sample(self.everyone, self.rng.randint(1, size // 2))
        self.rest = [device for device in self.everyone if device not in self.side]
        self._fault = fault
        self._seed = seed
        self._has_cameras = self.rng.random() < 0.5
        self._features: list[Payload] = []
        self._attempts: Counter[int] = Counter()
        self._kept: defaultdict[int, set[str]] = defaultdict(set)
        self._removed: defaultdict[int, set[str]] = defaultdict(set)
        self._events: Counter[str] = Counter()

    async def run(self) -> Counter[str]:
        async with self.fleet.cluster:
            await asyncio.sleep(5)
            for encoder in MODEL, label_encoder(MODEL.digest):
                await self.nodes[0].encoders.announce(encoder)
            for image in range(IMAGES):
                stored = await self.nodes[0].writes.put(_create_features(image), is_fill=True)
                self._features.append(stored.payload)
            await self.work(self.everyone, range(IMAGES // 2))
            await asyncio.sleep(UNSYNCED_S)
            await FAULTS[self._fault](self)
            await asyncio.sleep(SETTLE_S)
            for image in range(IMAGES):
                for device in self.everyone:
                    await self._check(device, image)
        return self._events

    async def _check(self, device: int, image: int) -> None:
        shown = await self._read(device, image)
        problems = [f"lacks the label {name}" for name in sorted(self._kept[image] - shown)]
        problems += [f"shows the removed label {name}" for name in sorted(self._removed[image] & shown)]
        self._events["check of an image's labels"] += 1
        if problems:
            raise InvariantViolation(f"retention: after {self._fault}, n{device} {problems[0]} (seed {self._seed})")

    async def _read(self, device: int, image: int) -> set[str]:
        digest = self._features[image].key.digest
        found = await self.nodes[device].labels.get_many([digest], MODEL, LookupScope.CLUSTER, 5)
        return {label.name for label in found.get(digest) or ()}

    async def work(self, devices: Sequence[int], images: Sequence[int] = range(IMAGES)) -> None:
        """Make about two changes per image, some of them at the same moment."""
        spread_s = self.rng.choice([0.02, 0.2, 3])

        async def change(device: int, image: int) -> None:
            await asyncio.sleep(self.rng.uniform(0, spread_s))
            await (self._remove if self.rng.random() < REMOVAL_SHARE else self.add)(device, image)

        await asyncio.gather(*(change(self.rng.choice(devices), self.rng.choice(images)) for _ in 2 * list(images)))

    async def add(self, device: int, image: int, features: Payload | None = None) -> None:
        """Add a new label. If it is for earlier `features` of the image, it promises nothing."""
        self._attempts[image] += 1
        if self._attempts[image] > LABELS_MAX:
            return
        name = f"{image}-{self._attempts[image]}"
        label = ImageLabel(name, f"camera {name}", 5.0, 5.0) if self._has_cameras else ImageLabel(name)
        with suppress(EdgeCacheError):
            if await self.nodes[device].labels.add(features or self._features[image], label) and features is None:
                self._kept[image].add(name)
                self._events["label"] += 1

    async def _remove(self, device: int, image: int) -> None:
        if not (shown := sorted(self._kept[image] & await self._read(device, image))):
            return
        name = self.rng.choice(shown)
        self._kept[image].discard(name)
        with suppress(EdgeCacheError):
            await self.nodes[device].labels.remove(self._features[image].key, ImageLabel(name))
            self._removed[image].add(name)
            self._events["removed label"] += 1

    async def label_once(self, devices: Sequence[int]) -> None:
        await asyncio.gather(*(self.add(self.rng.choice(devices), image) for image in range(IMAGES)))

    async def store_again_before_a_label(self, image: int) -> None:
        """Delete an image, store and label it again, and only then finish a label for the deleted features."""
        deleted, writes = self._features[image], self.nodes[self.rest[0]].writes
        await writes.delete([deleted.key.digest])
        self._removed[image] |= self._kept.pop(image, set())
        self._features[image] = (await writes.put(_create_features(image), is_fill=True)).payload
        await self.add(self.rest[0], image)
        await self.add(self.side[0], image, deleted)

    async def work_apart(self, detection_s: float) -> None:
        self.fleet.partition(*self.side)
        await asyncio.sleep(detection_s)
        for _ in range(2):
            await asyncio.gather(self.work(self.side), self.work(self.rest))
        await asyncio.sleep(UNSYNCED_S)


async def _partition(trial: _Trial) -> None:
    await trial.work_apart(trial.rng.choice([0, DETECTION_S]))
    trial.fleet.cluster.network.heal()


async def _first_labels(trial: _Trial) -> None:
    trial.fleet.partition(*trial.side)
    await asyncio.sleep(trial.rng.choice([0, DETECTION_S]))
    await asyncio.gather(trial.label_once(trial.side), trial.label_once(trial.rest))
    await asyncio.sleep(UNSYNCED_S)
    trial.fleet.cluster.network.heal()


async def _restart(trial: _Trial) -> None:
    await trial.work_apart(DETECTION_S)
    stopped = trial.rng.choice([trial.side, trial.rest, trial.everyone])
    for device in stopped:
        await trial.fleet.shut_down(device)
    trial.fleet.cluster.network.heal()
    for device in stopped:
        await trial.fleet.cluster.restart(device)


async def _power_cut(trial: _Trial) -> None:
    await trial.work_apart(DETECTION_S)
    victim, has_synced = trial.rng.choice(trial.side), asyncio.Event()
    trial.nodes[victim].order.record_listeners.append(lambda tombstones, link: has_synced.set())
    trial.fleet.cluster.network.heal()
    syncing = start_call(has_synced.wait())
    await asyncio.wait([syncing], timeout=SETTLE_S)
    syncing.cancel()
    await asyncio.sleep(trial.rng.uniform(0, 0.3))
    await trial.fleet.kill(victim, is_power_cut=True)
    await trial.fleet.cluster.restart(victim)


async def _take_turns(trial: _Trial) -> None:
    for device in trial.side:
        await trial.fleet.shut_down(device)
    await trial.label_once(trial.rest)
    await trial.work(trial.rest)
    for device in trial.rest:
        await trial.fleet.shut_down(device)
    for device in trial.side:
        await trial.fleet.cluster.restart(device)
    await asyncio.sleep(DETECTION_S)
    await trial.label_once(trial.side)
    for device in trial.rest:
        await trial.fleet.cluster.restart(device)


async def _freeze(trial: _Trial) -> None:
    """Freeze a device in the middle of its labels. It carries on with them when it resumes."""
    frozen = trial.side[0]
    batch = start_call(trial.label_once([frozen]))
    await asyncio.sleep(trial.rng.uniform(0, 0.05))
    with trial.fleet.paused(frozen):
        await trial.work([device for device in trial.everyone if device != frozen])
        await asyncio.sleep(trial.rng.choice([0, 12]))
    await asyncio.gather(batch, trial.work(trial.everyone))


async def _late_labels(trial: _Trial) -> None:
    await asyncio.gather(*map(trial.store_again_before_a_label, range(IMAGES)))


FAULTS: dict[str, Callable[[_Trial], Awaitable[None]]] = {
    "a partition": _partition,
    "first labels in a partition": _first_labels,
    "a partition and a restart": _restart,
    "a power cut during a rejoin": _power_cut,
    "turns of being switched off": _take_turns,
    "a freeze": _freeze,
    "labels that deletes overtake": _late_labels,
}


def check_fault(fault: str, seed: int) -> Counter[str]:
    """Change labels under one of `FAULTS`, and count the changes. Raises `InvariantViolation` if a change was lost."""

    async def run() -> Counter[str]:
        return await _Trial(fault, seed).run()

    return virtual_time.run(run())


def check_labels(seed: int) -> dict[str, int]:
    """Apply `check_fault` to all faults."""
    return dict(sum((check_fault(fault, seed) for fault in FAULTS), Counter[str]()))
