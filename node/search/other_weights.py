"""Finds labeled images that a search cannot return, because only other weights of its encoder have indexed them.

Each node examines the label records that it holds. One such image is enough for a warning, so a scan stops at the
first, and later searches recheck only that one. After a scan that finds none, they check only what has changed.
"""

from __future__ import annotations

import asyncio
import math
from typing import TYPE_CHECKING

from ...common.bounded_dict import BoundedDict
from ...common.tasks import TaskSet
from ...protocol.keys import DIGEST_BYTES, FeatureKey
from ...protocol.links import label_encoder

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from ...protocol.keys import EncoderIdentity
    from ...protocol.labels import ImageLabel, LabelQuery
    from ..lookup.presence import PresenceCheck
    from ..tiers.tiered_store import TieredStore
    from ..validity.admission import ValidityChecker
    from .label_store import LabelStore

PAIRS_MAX = 16
CHANGES_MAX = 4096  # After more changes, the next search scans again.
ASK_TIMEOUT_S = 0.5


class _Pair:
    """Remembers between searches which images are labeled under `other` weights but not under the `searched` ones."""

    def __init__(self, searched: EncoderIdentity, other: EncoderIdentity) -> None:
        self.other = other
        self.searched_labels = label_encoder(searched.digest).digest
        self.other_labels = label_encoder(other.digest).digest
        self.examples: dict[str, bytes] = {}
        """The record that answered the last search for each camera."""
        self.latest: dict[str, float] | None = None
        """For each camera, a time that none of those labels exceeds. It is None until a scan has finished."""
        self.changed: set[bytes] = set()
        self.searched_count = 0
        """The number of records under `searched` when the scan finished."""
        self.task: asyncio.Task[bool] | None = None


class OtherWeights:
    """Tells whether this node holds labels that an upgrade of a model has left behind."""

    def __init__(
        self,
        store: TieredStore,
        validity: ValidityChecker,
        labels: LabelStore,
        presence: PresenceCheck,
        is_listed: Callable[[bytes], bool],
    ) -> None:
        """`is_listed` returns whether the key list of any member, even one that is away, has a packed key."""
        self._store = store
        self._validity = validity
        self._labels = labels
        self._presence = presence
        self._is_listed = is_listed
        self._pairs: BoundedDict[tuple[bytes, bytes], _Pair] = BoundedDict(PAIRS_MAX)
        self._is_subscribed = False
        self._tasks: TaskSet[bool] = TaskSet()

    async def find(self, encoder: bytes, where: LabelQuery | None, wait_s: float) -> EncoderIdentity | None:
        """Return other weights of `encoder` that have a labeled image which it lacks and `where` may select.

        Raises:
            TimeoutError: If that takes longer than `wait_s`. The scan continues, so a later call can answer.
        """
        versions = self._validity.versions
        searched = versions.registry.get(encoder)
        if searched is None or not self._store.disk_gate.is_readable:
            return None
        deadline = asyncio.get_running_loop().time() + wait_s
        for other in versions.registry.known():
            if other.name != searched.name or other.digest == encoder or not versions.table.is_current(other):
                continue
            if not self._store.count_of(label_encoder(other.digest).digest):
                continue
            pair = self._get_pair(searched, other)
            while pair.task is not None and not pair.task.done():
                await _wait_for(pair.task, deadline)
            pair.task = self._tasks.start(self._has_unindexed(pair, where))
            if await _wait_for(pair.task, deadline):
                return other
        return None

    async def close(self) -> None:
        await self._tasks.close()

    def _get_pair(self, searched: EncoderIdentity, other: EncoderIdentity) -> _Pair:
        if not self._is_subscribed:
            self._store.add_change_listener(self._on_change)
            self._is_subscribed = True
        pair = self._pairs.get((searched.digest, other.digest)) or _Pair(searched, other)
        self._pairs.renew((searched.digest, other.digest), pair)
        return pair

    def _on_change(self, key: bytes) -> None:
        for pair in self._pairs.values():
            if key.endswith(pair.other_labels) and len(pair.changed) < CHANGES_MAX:
                pair.changed.add(key)

    async def _has_unindexed(self, pair: _Pair, where: LabelQuery | None) -> bool:
        camera = "" if where is None else where.camera
        if camera in pair.examples and await self._find_example(pair, [pair.examples[camera]], where, {}):
            return True
        changed = pair.changed
        pair.changed = set()
        # A count that has halved means a clear. Evictions make it drift, and are reported as lost files.
        if len(changed) >= CHANGES_MAX or 2 * self._store.count_of(pair.searched_labels) < pair.searched_count:
            pair.latest = None
        if pair.latest is not None:
            await self._find_example(pair, changed, where, pair.latest)
            if not _may_match(pair.latest, where):
                return False
        latest: dict[str, float] = {}
        for keys in self._store.scan_keys(pair.other_labels):
            if example := await self._find_example(pair, keys, where, latest):
                pair.examples[camera] = example
                return True
            await asyncio.sleep(0)
        pair.latest = latest
        pair.searched_count = self._store.count_of(pair.searched_labels)
        return False

    async def _find_example(
        self, pair: _Pair, keys: Iterable[bytes], where: LabelQuery | None, latest: dict[str, float]
    ) -> bytes | None:
        """Return one of `keys` whose image the searched weights have not indexed, or None.

        The label times of all such images are added to `latest`.
        """
        unlisted = {}
        for key in keys:
            wanted = key[:DIGEST_BYTES] + pair.searched_labels
            if wanted in self._store or self._is_listed(wanted):
                continue
            if labels := await self._read_labels(key, pair.other):
                unlisted[wanted] = labels
        for wanted in await self._presence.find(unlisted, ASK_TIMEOUT_S):  # Key lists lag by seconds.
            del unlisted[wanted]
        example = None
        for wanted, labels in unlisted.items():
            for label in labels:
                time_s = -math.inf if label.time is None else label.span[1]
                latest[label.camera] = max(time_s, latest.get(label.camera, time_s))
                if _may_match({label.camera: time_s}, where):
                    example = wanted[:DIGEST_BYTES] + pair.other_labels
        return example

    async def _read_labels(self, key: bytes, encoder: EncoderIdentity) -> list[ImageLabel] | None:
        record = await self._store.read(key)
        if record is None or not self._validity.may_serve(record):
            return None
        return self._labels.list_labels(record, FeatureKey(key[:DIGEST_BYTES], encoder))


def _may_match(latest: Mapping[str, float], where: LabelQuery | None) -> bool:
    """Return whether `where` may select a label, given the `latest` time of each camera. This ignores `until`."""
    if where is None:
        return bool(latest)
    return any(where.camera in ("", camera) and time_s >= where.since for camera, time_s in latest.items())


async def _wait_for(task: asyncio.Task[bool], deadline: float) -> bool:
    """Return the result of `task`, or raise `TimeoutError` at `deadline` without canceling it."""
    await asyncio.wait([task], timeout=max(0.0, deadline - asyncio.get_running_loop().time()))
    if not task.done():
        raise TimeoutError
    return task.result()
