"""Runs listings, exports and searches side by side on four devices, under one condition after another.

A result must not repeat an entry. Unless it says that it is partial, it must have each entry and label that some
unretired device has held throughout. A listing may be partial only if a member does not respond. The random sites of
`checker.py` meet these conditions only rarely.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from ....common.tasks import TaskSet
from ....node.lookup.results import LookupScope
from ....protocol import payload as payloads
from ....protocol.coverage import describe_gaps
from ....protocol.errors import EdgeCacheError
from ....protocol.keys import SearchableKey, digest_of
from ....protocol.labels import ImageLabel, LabelQuery
from ....protocol.links import label_encoder
from ....protocol.listing import Cursor
from ...machines import virtual_time
from ...machines.links import LINKS
from ...world import InvariantViolation
from ..consistency.fleet import Fleet
from .site import MODEL

if TYPE_CHECKING:
    from ....node.node import Node
    from ....protocol.payload import Payload

DEVICES = 4
ENTRIES, LABELED, PAGE_ENTRIES = 32, 12, 16
WATCH_S = 3.0
WRITE_GAP_S, READ_GAP_S = 0.05, 0.3
DOOR = LabelQuery("door")


class _Result(NamedTuple):
    digests: list[bytes]
    labeled: set[bytes]
    is_partial: bool


def _create_entry(number: int) -> Payload:
    vector = np.random.default_rng(number).standard_normal((1, 16), np.float32)
    return payloads.encode(vector, SearchableKey(digest_of(b"%d" % number), MODEL), exact=True)


class _Trial:
    """A cluster with labeled entries. Devices 0 and 1 stay up, and answer the operations."""

    def __init__(self, condition: str, seed: int) -> None:
        self.fleet = Fleet(DEVICES, seed=seed, remembers_peers=True, link=lambda index: LINKS["wifi"])
        self.nodes = self.fleet.cluster.nodes
        self._condition = condition
        self._seed = seed
        self._rng = random.Random(f"{seed}:listings")
        self._now = asyncio.get_running_loop().time
        self._entries = list(map(_create_entry, range(ENTRIES)))
        self._listings = itertools.count(1)
        self._tasks: TaskSet[None] = TaskSet()
        self._events: Counter[str] = Counter()
        self._problems: list[str] = []

    async def run(self) -> Counter[str]:
        operations = {
            "ls": self._list,
            "ls --camera": self._list,
            "export": partial(self._list, is_export=True),
            "similar": self._search,
            "similar --camera": self._search,
        }
        async with self.fleet.cluster:
            await self._load()
            await CONDITIONS[self._condition](self)
            await asyncio.gather(*itertools.starmap(self._watch, operations.items()))
            await self._tasks.close()
        if self._problems:
            raise InvariantViolation(f"honesty: under {self._condition}, {self._problems[0]} (seed {self._seed})")
        return self._events

    async def _load(self) -> None:
        await asyncio.sleep(5)
        for encoder in MODEL, label_encoder(MODEL.digest):
            await self.nodes[0].encoders.announce(encoder)
        for number, entry in enumerate(self._entries):
            node = self.nodes[number % DEVICES]
            await node.writes.put(entry, is_fill=True)
            if number < LABELED:
                await node.labels.add(entry, ImageLabel(camera="door", time=1.0))
        await asyncio.sleep(2 * DEVICES)  # Until the key lists show them.

    # Writes

    def repeat(self, write: Callable[[], Awaitable[object]]) -> None:
        async def loop() -> None:
            while True:
                with suppress(EdgeCacheError):
                    await write()
                    self._events["write"] += 1
                await asyncio.sleep(self._rng.expovariate(1 / WRITE_GAP_S))

        self._tasks.start(loop())

    async def overwrite(self) -> None:
        await self._rng.choice(self.fleet.running_nodes()).writes.put(self._rng.choice(self._entries[LABELED:]))

    async def extend_sighting(self) -> None:
        sighting = ImageLabel(camera="door", time=1 + self._now() / 1000)
        await self.nodes[1].labels.add(self._rng.choice(self._entries[:LABELED]), sighting)

    async def label_together(self) -> None:
        """Give an image a first and a second label from every device at once, and check that it has them all."""
        entry = self._entries[-1]
        names: set[str] = set()
        for folder in "photos", "backup":
            labels = {node: ImageLabel(f"{folder}/{node.name}.jpg") for node in self.nodes}
            await asyncio.gather(*(node.labels.add(entry, label) for node, label in labels.items()))
            names.update(label.name for label in labels.values())
            # Check each round, because the second one merges any first records that differ.
            for node in self.nodes:
                found = await node.labels.get_many([entry.key.digest], MODEL, LookupScope.CLUSTER, WATCH_S)
                if lost := names.difference(label.name for label in found.get(entry.key.digest) or ()):
                    self._problems.append(f"{node.name} lacks the concurrent label {min(lost)}")
        self._events["concurrent label"] += len(names)

    # Operations

    async def _watch(self, name: str, operation: Callable[[Node, LabelQuery | None], Awaitable[_Result]]) -> None:
        where = DOOR if "--camera" in name else None
        digests = [entry.key.digest for entry in self._entries]
        labeled = set(digests[:LABELED])
        expected = set(digests) if where is None else labeled
        until = self._now() + WATCH_S
        while self._now() < until:
            result = await operation(self._rng.choice(self.nodes[:2]), where)
            self._events[f"{'partial' if result.is_partial else 'complete'} {name}"] += 1
            if len(result.digests) > len(set(result.digests)):
                self._problems.append(f"{name} repeats an entry")
            if not result.is_partial and not (expected <= set(result.digests) and labeled <= result.labeled):
                self._problems.append(f"{name} claims to be complete, but lacks an entry or a label")
            await asyncio.sleep(self._rng.expovariate(1 / READ_GAP_S))

    async def _list(self, node: Node, where: LabelQuery | None, *, is_export: bool = False) -> _Result:
        digests: list[bytes] = []
        labeled: set[bytes] = set()
        is_partial = False
        cursor: Cursor | None = Cursor(next(self._listings))
        while cursor is not None:
            page = await node.lister.list_page([MODEL], cursor, PAGE_ENTRIES, where)
            if not page.skipped.issuperset(page.unanswered):
                self._problems.append("a listing is partial because of a member that has responded")
            if is_export:
                found = await node.lister.read(page)
                labeled.update(record.key.digest for record in found[len(page.entries) :])
            else:
                labeled.update(entry.key.digest for entry in page.entries if entry.labels)
            digests += [entry.key.digest for entry in page.entries]
            is_partial |= bool(page.unanswered)
            cursor = page.cursor
        return _Result(digests, labeled, is_partial)

    async def _search(self, node: Node, where: LabelQuery | None) -> _Result:
        query = _create_entry(ENTRIES)
        result = await node.similarity.search(query, ENTRIES, scope=LookupScope.CLUSTER, wait_s=10, where=where)
        gaps = describe_gaps(result.compared, result.unread, result.queried, result.responded, result.opening)
        labeled = {digest for digest, labels in result.labels.items() if labels}
        return _Result([digest for digest, _ in result.found], labeled, bool(gaps))


async def _rewrite(trial: _Trial) -> None:
    await trial.label_together()
    trial.repeat(trial.overwrite)
    trial.repeat(trial.extend_sighting)


async def _rewrite_beside_a_slow_member(trial: _Trial) -> None:
    trial.fleet.cluster.network.slow_down("n3", 0.1)
    await _rewrite(trial)


async def _rewrite_after_a_join(trial: _Trial) -> None:
    await trial.fleet.cluster.join()
    await _rewrite(trial)


async def _stop(trial: _Trial) -> None:
    await trial.fleet.shut_down(3)
    await asyncio.sleep(3)


async def _stop_and_wipe_another(trial: _Trial) -> None:
    await _stop(trial)
    await trial.fleet.kill(2)
    del trial.fleet.directories[2, "features"]
    await trial.fleet.cluster.restart(2)
    await asyncio.sleep(5)


async def _stop_and_retire_another(trial: _Trial) -> None:
    await _stop(trial)
    await trial.fleet.kill(2)
    await asyncio.sleep(20)
    await trial.nodes[0].roster.retire("n2")


CONDITIONS: dict[str, Callable[[_Trial], Awaitable[None]]] = {
    "overwrites": _rewrite,
    "overwrites beside a slow member": _rewrite_beside_a_slow_member,
    "overwrites after a join": _rewrite_after_a_join,
    "a stop": _stop,
    "a stop and a wiped disk": _stop_and_wipe_another,
    "a stop and a retirement": _stop_and_retire_another,
}


def check_condition(condition: str, seed: int) -> Counter[str]:
    """Run every operation under one of `CONDITIONS`, and count the writes and the complete and partial results.

    Raises:
        InvariantViolation: If a result was wrong.
    """

    async def run() -> Counter[str]:
        return await _Trial(condition, seed).run()

    return virtual_time.run(run())


def check_listings(seed: int) -> dict[str, int]:
    """Apply `check_condition` to all conditions."""
    return dict(sum((check_condition(condition, seed) for condition in CONDITIONS), Counter[str]()))
