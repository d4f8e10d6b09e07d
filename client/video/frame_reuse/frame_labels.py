"""Labels the key frames of a named stream with its name and the time, without delaying any frame."""

from __future__ import annotations

import asyncio
import logging
import time
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ....common.bounded_dict import BoundedDict
from ....common.tasks import TaskSet
from ....protocol.errors import EdgeCacheError, InvalidValue
from ....protocol.labels import LABELS_MAX, REPORT_INTERVAL_S, create_label, merge_labels
from ....protocol.problems import ProblemCode
from ...errors import Refused

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ....protocol.features import Features
    from ....protocol.keys import FeatureKey
    from ....protocol.labels import ImageLabel

QUEUED_MAX = 256  # Beyond this, the oldest unsent label is dropped.
KEY_FRAMES_MAX = 1024  # Those whose labels are counted. For any other, only the node can tell that it has no room.
CLOSE_TIMEOUT_S = 2.0
# A first label is a fill, but extending it is a put, which leaves a tombstone on every member. Most key frames are
# reused only for a moment, so `last_time` may be early by less than this.
EXTENSION_MIN_S = 2.0

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Sighting:
    reported_s: float
    last_s: float
    name: str


class FrameLabeler:
    """Reports a key frame when it appears, and its latest use every `REPORT_INTERVAL_S` while it is reused."""

    def __init__(self, camera: str, send: Callable[[FeatureKey, ImageLabel], Awaitable[None]]) -> None:
        self._camera = camera
        self._send = send
        self._sightings: dict[FeatureKey, _Sighting] = {}  # In the order of their reports.
        self._queue: deque[tuple[FeatureKey, ImageLabel]] = deque(maxlen=QUEUED_MAX)
        self._reported: BoundedDict[FeatureKey, list[ImageLabel]] = BoundedDict(KEY_FRAMES_MAX)
        self._full: BoundedDict[FeatureKey, None] = BoundedDict(KEY_FRAMES_MAX)
        self._tasks: TaskSet[None] = TaskSet()
        self._has_warned = False

    def record(self, features: Features, time_s: float | None = None, name: str = "") -> None:
        """Note that the camera showed the image of `features` at a Unix time, by default now.

        `name` says where the frame is stored. A sighting keeps that of its first frame.
        """
        key, time_s = features.key, time.time() if time_s is None else time_s
        if key in self._sightings and time_s < self._sightings[key].last_s:  # A directory is read in name order.
            self._end_sighting(key)
        while self._sightings:
            oldest, sighting = next(iter(self._sightings.items()))
            if abs(time_s - sighting.reported_s) < REPORT_INTERVAL_S and len(self._sightings) < QUEUED_MAX:
                break
            if oldest == key and abs(time_s - sighting.last_s) < REPORT_INTERVAL_S:
                name = self._sightings.pop(key).name  # The report below continues it.
            else:
                self._end_sighting(oldest)
        if key in self._sightings:
            self._sightings[key].last_s = time_s
        elif features.converted_from is None:  # Converted features are not stored.
            self._sightings[key] = _Sighting(time_s, time_s, name)
            self._report(key, time_s, name)

    def is_full(self, features: Features) -> bool:
        """Return whether a key frame has no room for another label, so that a new one must take its place."""
        return bool(self._full) and features.key in self._full

    async def close(self) -> None:
        """Send the remaining labels, giving up after `CLOSE_TIMEOUT_S`."""
        for key in tuple(self._sightings):
            self._end_sighting(key)
        if self._tasks:
            await asyncio.wait(set(self._tasks), timeout=CLOSE_TIMEOUT_S)
        await self._tasks.close()

    def _end_sighting(self, key: FeatureKey) -> None:
        sighting = self._sightings.pop(key)
        if sighting.last_s - sighting.reported_s >= EXTENSION_MIN_S:
            self._report(key, sighting.last_s, sighting.name)

    def _report(self, key: FeatureKey, time_s: float, name: str) -> None:
        try:
            label = create_label(name, self._camera, time_s, time_s)
        except InvalidValue as error:
            self._warn_once(error)
            return
        if key not in self._full:
            self._reported.renew(key, merge_labels(self._reported.get(key, ()), label))
            if len(self._reported[key]) >= LABELS_MAX:
                self._full[key] = None
        self._queue.append((key, label))
        if all(task.done() for task in self._tasks):
            self._tasks.start(self._send_queued())

    async def _send_queued(self) -> None:
        while self._queue:
            key, label = self._queue.popleft()
            try:
                await self._send(key, label)
            except EdgeCacheError as error:
                is_full = isinstance(error, Refused) and error.code is ProblemCode.TOO_MANY_LABELS
                if is_full and key not in self._full:  # Other streams have labeled it too.
                    self._full[key] = None
                else:
                    self._warn_once(error)

    def _warn_once(self, error: EdgeCacheError) -> None:
        if not self._has_warned:
            _log.warning("Search results may lack the camera and time for %.80r: %s", self._camera, error)
        self._has_warned = True
