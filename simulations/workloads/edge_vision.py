"""A multi-day model of a site's cameras, which observe objects in scenes that recur by the hour.

Each request is for the features of one object: a detector's crop or the key frame of a view. Keys are names that stand
for digests. An object always has the same key, as if a tracker reused its best crop or the camera were static.
Near-duplicates are covered by another workload.

The model has five kinds of events:

- An object comes into view and causes one request or a burst.
- A passerby appears once and never returns.
- A camera cycles through its tour of preset views.
- The scene changes with the hour.
- A camera is temporarily pointed at another scene.

The parameters were chosen for plausibility before any policy was evaluated. The rationale is next to each one.
"""

from __future__ import annotations

import heapq
import itertools
import random
from bisect import bisect
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple
from zlib import crc32

from ...protocol.errors import InvalidValue

HOUR_S = 3600.0
HOURS_PER_DAY = 24
NIGHT_HOURS = range(7)  # The hours with little activity.

# An entry is a header plus 768-dimensional INT8 tokens with one scale each. A full view has the 14 × 14 tokens of
# ViT-B/16 at 224 pixels. Token merging reduces a crop to a half, a quarter or an eighth of that.
VIEW_TOKENS, CROP_TOKENS = 196, (98, 49, 24)
BYTES_PER_TOKEN, HEADER_BYTES = 772, 192


class CameraRequest(NamedTuple):
    """A request by `camera` at `time_s` for the features of `key`, which occupy `size` bytes."""

    time_s: float
    camera: int
    key: str
    size: int


@dataclass(frozen=True, kw_only=True)
class EdgeVision:
    """Generates the requests of one site. Raises `InvalidValue` if a parameter is out of range."""

    cameras: int = 4  # A shop floor, a corridor or a small warehouse.
    days: int = 2  # The minimum for an hour to recur.
    scenes: int = 6  # Delivery, opening, quiet, busy, cleaning and closed.
    things_per_scene: int = 1500  # The products on shelves, or parts on a line, that one camera sees in a scene.
    zipf: float = 0.9  # Web and video requests have exponents of 0.6 to 1.0 (Breslau et al., 1999).
    things_per_hour: float = 360.0  # One object every 10 s per camera during the day.
    late_share: float = 0.2  # The night rate as a fraction of the day rate.
    again: float = 0.4  # The probability of a repeat: 60% of objects get one request, and the rest average 2.7.
    again_after_s: float = 5.0  # The mean gap within a burst, until a tracker has its next good crop.
    passers_by: float = 0.15  # The fraction of objects that never return, such as customers and vehicles.
    overlap: float = 0.3  # The fraction of a scene's objects that all cameras share. The rest are per camera.
    restocked: float = 0.1  # The fraction of objects replaced overnight.
    tour_every_s: float = 1800.0  # A pan-tilt camera, or the robot that carries it, tours twice an hour.
    tour_views: int = 100  # Visited in a fixed order. Common cameras store up to 256 presets.
    view_s: float = 3.0  # The dwell time per view.
    away_per_day: float = 4.0  # How often an operator or an event points a camera at another scene.
    away_s: float = 600.0  # The mean duration of such a diversion.

    def __post_init__(self) -> None:
        for name in ("cameras", "days", "scenes", "things_per_scene"):
            _require(getattr(self, name) >= 1, name, getattr(self, name), "at least 1")
        for name in ("late_share", "passers_by", "overlap", "restocked"):
            _require(0 <= getattr(self, name) <= 1, name, getattr(self, name), "a fraction from 0 to 1")
        for name in ("zipf", "tour_views", "away_per_day"):
            _require(getattr(self, name) >= 0, name, getattr(self, name), "at least 0")
        for name in ("things_per_hour", "again_after_s", "tour_every_s", "view_s", "away_s"):
            _require(getattr(self, name) > 0, name, getattr(self, name), "above 0")
        _require(0 <= self.again < 1, "again", self.again, "from 0 to below 1")
        tour_s = self.tour_views * self.view_s
        _require(
            tour_s <= self.tour_every_s, "tour_every_s", self.tour_every_s, f"no shorter than the tour, {tour_s:g} s"
        )

    def requests(self, seed: int) -> Iterator[CameraRequest]:
        """Yield the requests of all cameras in time order. The result depends on `seed` but not on PYTHONHASHSEED."""
        schedule = self._daily_schedule(seed)
        yield from heapq.merge(*(self._camera_requests(seed, camera, schedule) for camera in range(self.cameras)))

    def _daily_schedule(self, seed: int) -> list[int]:
        """Return the scene for each hour of the day: scene 0 at night, and random scenes during the day."""
        rng = random.Random(f"{seed}:program")
        by_day = [rng.randrange(1, self.scenes) if self.scenes > 1 else 0 for _ in range(HOURS_PER_DAY)]
        return [0 if hour in NIGHT_HOURS else scene for hour, scene in enumerate(by_day)]

    def _camera_requests(self, seed: int, camera: int, schedule: list[int]) -> Iterator[CameraRequest]:
        """Yield one camera's object and tour requests in time order."""
        timeline = self._scene_timeline(seed, camera, schedule)
        yield from heapq.merge(
            self._object_requests(seed, camera, timeline), self._tour_requests(seed, camera, timeline)
        )

    def _scene_timeline(self, seed: int, camera: int, schedule: list[int]) -> list[tuple[float, int]]:
        """Return a camera's (start time, scene) pairs, which follow `schedule` except during random diversions."""
        rng = random.Random(f"{seed}:{camera}:whereabouts")
        end = self.days * HOURS_PER_DAY * HOUR_S
        diversions: list[tuple[float, float, int]] = []
        now = 0.0
        while self.away_per_day and (now := now + rng.expovariate(self.away_per_day / (HOURS_PER_DAY * HOUR_S))) < end:
            until = now + rng.expovariate(1 / self.away_s)
            diversions.append((now, until, rng.randrange(self.scenes)))
            now = until
        changes = {hour * HOUR_S for hour in range(self.days * HOURS_PER_DAY)} | {
            change for start, until, _ in diversions for change in (start, until)
        }
        timeline = []
        for change in sorted(changes):
            diverted = next((scene for start, until, scene in diversions if start <= change < until), None)
            scheduled = schedule[int(change // HOUR_S) % HOURS_PER_DAY]
            timeline.append((change, scheduled if diverted is None else diverted))
        return timeline

    def _object_requests(self, seed: int, camera: int, timeline: list[tuple[float, int]]) -> Iterator[CameraRequest]:
        """Yield possibly overlapping bursts of requests for scene objects and passersby, in time order."""
        rng = random.Random(f"{seed}:{camera}:encounters")
        catalog = _ObjectCatalog(self, seed, camera)
        pending: list[CameraRequest] = []  # A heap of the remaining requests of active bursts.
        end = self.days * HOURS_PER_DAY * HOUR_S
        now = 0.0
        for number in itertools.count():
            is_night = int(now // HOUR_S) % HOURS_PER_DAY in NIGHT_HOURS
            now += rng.expovariate(self.things_per_hour * (self.late_share if is_night else 1.0) / HOUR_S)
            if now >= end:
                break
            while pending and pending[0].time_s <= now:
                yield heapq.heappop(pending)
            if rng.random() < self.passers_by:
                key = f"passer-by/{camera}/{number}"
            else:
                key = catalog.sample(_scene_at(timeline, now), int(now // (HOURS_PER_DAY * HOUR_S)), rng.random())
            size = _payload_bytes(CROP_TOKENS[crc32(key.encode()) % len(CROP_TOKENS)])
            request = CameraRequest(now, camera, key, size)
            yield request
            while rng.random() < self.again:
                request = request._replace(time_s=request.time_s + rng.expovariate(1 / self.again_after_s))
                heapq.heappush(pending, request)
        while pending and pending[0].time_s < end:
            yield heapq.heappop(pending)

    def _tour_requests(self, seed: int, camera: int, timeline: list[tuple[float, int]]) -> Iterator[CameraRequest]:
        """Yield the requests of periodic tours through all preset views. Each camera starts at a random offset."""
        start = random.Random(f"{seed}:{camera}:tours").random() * self.tour_every_s
        for round_ in itertools.count():
            for view in range(self.tour_views):
                now = start + round_ * self.tour_every_s + view * self.view_s
                if now >= self.days * HOURS_PER_DAY * HOUR_S:
                    return
                key = f"view/{_scene_at(timeline, now)}/{camera}/{view}"
                yield CameraRequest(now, camera, key, _payload_bytes(VIEW_TOKENS))
            if not self.tour_views:
                return


class _ObjectCatalog:
    """One camera's objects by scene and popularity rank. Some are shared by all cameras, and some change daily."""

    def __init__(self, site: EdgeVision, seed: int, camera: int) -> None:
        self._site = site
        self._seed = seed
        self._camera = camera
        weights = (1.0 / rank**site.zipf for rank in range(1, site.things_per_scene + 1))
        self._popularity = list(itertools.accumulate(weights))
        self._names: dict[tuple[int, int], list[str]] = {}

    def sample(self, scene: int, day: int, quantile: float) -> str:
        """Return the key of the object at `quantile` (0 to 1) of the scene's popularity distribution."""
        names = self._names.get((scene, day))
        if names is None:
            names = self._names[scene, day] = self._build_keys(scene, day)
        return names[bisect(self._popularity, quantile * self._popularity[-1])]

    def _build_keys(self, scene: int, day: int) -> list[str]:
        """Return the object keys by rank. All cameras agree on which objects are shared and which are replaced."""
        ranks = range(self._site.things_per_scene)
        shared = random.Random(f"{self._seed}:{scene}:shared")
        owners = ["site" if shared.random() < self._site.overlap else str(self._camera) for _ in ranks]
        ages = [0] * len(ranks)
        for past in range(day):
            changes = random.Random(f"{self._seed}:{scene}:{past}:restocked")
            ages = [age + (changes.random() < self._site.restocked) for age in ages]
        return [f"thing/{scene}/{owners[rank]}/{rank}.{ages[rank]}" for rank in ranks]


def _scene_at(timeline: list[tuple[float, int]], now: float) -> int:
    return timeline[bisect(timeline, (now, 1 << 62)) - 1][1]


def _payload_bytes(tokens: int) -> int:
    return tokens * BYTES_PER_TOKEN + HEADER_BYTES


def _require(condition: bool, name: str, value: float, expected: str) -> None:
    """Raise `InvalidValue` for the parameter `name` unless `condition` is true."""
    if not condition:
        raise InvalidValue(f"edge-vision: {name} is {value:g}, but must be {expected}")
