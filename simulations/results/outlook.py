"""Estimates the hit rate and latency that a generated workload reaches by its 30th day, without simulating the month.

A short run starts from empty caches, which flatters a cluster: with a fixed catalog, each device eventually holds
every image. The requests alone say where the nearest copy of each image would be, which is the request's *class*.
The real run says how each setup serves each class, including its races and prefetches.

The estimate generates a month of requests, counts the classes of the last week, and applies the latencies of the
simulated hours.

A replayed log gets no outlook, and neither does a run with a fault or a failed request. Nor is there one if the devices
would evict enough within a month to slow local caches, if the run is too short to time each kind of hit, or if the
month has over about 3 million requests at one site, or 20 million in all.
"""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...protocol.errors import InvalidValue
from ..record import Outcome, RunRecord
from ..replay import load_requests
from ..scenario import Scenario, entry_bytes
from ..workloads.cameras import Cameras
from ..workloads.catalog import create_workload
from ..workloads.requests import HOUR_S, Requests
from .bounds import find_possible_hits
from .comparison import Records
from .conclusion import GAIN_MS_MIN, SETUPS
from .costs import round_significant

DAYS = 30
DAY_HOURS = 24.0
CLASS_REQUESTS_MIN = 30
"""The mean latency of fewer requests is too noisy to stand for a week of them."""
GENERATION_S_MAX = 15.0
GENERATION_BYTES_MAX = 500e6

_ON_DEVICE, _AT_SITE, _IN_BUCKET, _NEW = range(4)

# What it takes to generate and count a month, measured on a 2 GHz Xeon. Timing it here would make results vary.
_REQUEST_S = 0.5e-6
_SLOW_REQUEST_S = {"cameras": 4e-6, "video": 50e-6}  # These decide each request in Python.
_REQUEST_BYTES = 150
_LARGE_REQUEST_BYTES = {"cameras": 300, "video": 220}
_OTHER_SITE_REQUEST_BYTES = 50  # Other sites are generated one at a time.
_SITE_S = 0.02
_CAMERA_OBJECT_S = 2e-4  # Each camera names its objects anew for every day.
_CAMERA_OBJECT_BYTES = 15_000
_EXTRAPOLATION_ERROR_MAX = 5  # A few hours can be this much busier than a whole day, as in a flash crowd.


@dataclass(frozen=True, slots=True)
class Estimate:
    """What one setup is expected to reach."""

    hit_rate: float
    mean_ms: float


Outlook = dict[str, Estimate]
"""The estimate for each run."""


def estimate_outlook(
    runs: Records, hours: float = DAYS * DAY_HOURS, last_hours: float = 7 * DAY_HOURS
) -> Outlook | None:
    """Estimate what each of `runs` would reach in the `last_hours` of a run of `hours`.

    The runs share their requests, and include local caches as "local". Returns None if the estimate would be costly or
    unreliable. A shorter period is no substitute, because a gain can last for ten days and then vanish.
    """
    local = runs["local"]
    scenario = replace(local.scenario, hours=hours)
    has_failures = any((record.outcomes == Outcome.FAILED).any() for record in runs.values())
    if scenario.is_log or scenario.faults or has_failures:
        return None
    real_classes = _classify(local.requests)
    is_sampled = np.bincount(real_classes, minlength=_NEW + 1) >= CLASS_REQUESTS_MIN
    if not is_sampled.any():
        return None
    requests = _generate_if_affordable(scenario, len(local.requests) / local.scenario.hours)
    if requests is None:
        return None
    is_counted = requests.times >= (hours - last_hours) * HOUR_S
    if not is_counted.any():
        return None
    classes = _classify(requests)
    shares = np.bincount(classes[is_counted], minlength=_NEW + 1) / is_counted.sum()
    if not is_sampled[shares > 0].all():
        return None
    is_evicted = (classes == _ON_DEVICE) & ~_find_lru_hits(requests, _count_entries_per_device(scenario))
    if is_evicted[is_counted].mean() * _measure_miss_penalty_ms(local) >= GAIN_MS_MIN:
        return None
    return {name: _weigh_classes(record, real_classes, shares) for name, record in runs.items()}


def describe_outlook(outlook: Outlook | None) -> dict[str, Any] | None:
    """Return the estimates of the `SETUPS` as a JSON-serializable dict."""
    if outlook is None:
        return None
    return {
        "days": DAYS,
        "hit_rate": {setup: outlook[setup].hit_rate for setup in SETUPS},
        "mean_ms": {setup: outlook[setup].mean_ms for setup in SETUPS},
    }


def _generate_if_affordable(scenario: Scenario, requests_per_hour: float) -> Requests | None:
    """Return the requests of `scenario`, or None if generating them would exceed a limit.

    `requests_per_hour` comes from a run that may have missed the night or the rush, so one whole day decides.
    """
    if not _is_affordable(scenario, requests_per_hour * scenario.hours / _EXTRAPOLATION_ERROR_MAX):
        return None
    try:
        day = load_requests(replace(scenario, hours=DAY_HOURS, sites=1, library=""))
        if not _is_affordable(scenario, len(day) * scenario.hours / DAY_HOURS):
            return None
        return load_requests(scenario)
    except InvalidValue:  # The month has more requests or images than a workload may have.
        return None


def _is_affordable(scenario: Scenario, requests: float) -> bool:
    """Return whether a month in which each site makes `requests` can be generated within the limits."""
    cpu_s = scenario.sites * (_SITE_S + requests * _SLOW_REQUEST_S.get(scenario.workload, _REQUEST_S))
    peak_bytes = requests * _LARGE_REQUEST_BYTES.get(scenario.workload, _REQUEST_BYTES)
    if scenario.sites > 1:
        peak_bytes += requests * _OTHER_SITE_REQUEST_BYTES
    workload = create_workload(scenario.workload, scenario.parameters)
    if isinstance(workload, Cameras):
        objects = scenario.devices * workload.things_per_scene
        cpu_s += objects * _CAMERA_OBJECT_S
        peak_bytes += objects * _CAMERA_OBJECT_BYTES
    return cpu_s <= GENERATION_S_MAX and peak_bytes <= GENERATION_BYTES_MAX


def _classify(requests: Requests) -> NDArray[np.int8]:
    """Return where the nearest copy of each request's entry would be, if nothing were evicted."""
    possible = find_possible_hits(requests)
    classes = np.full(len(requests), _NEW, np.int8)
    classes[possible["cluster_cloud"]] = _IN_BUCKET
    classes[possible["cluster"]] = _AT_SITE
    classes[possible["local"]] = _ON_DEVICE
    return classes


def _count_entries_per_device(scenario: Scenario) -> int:
    """Return how many entries a device holds. The tiers do not add up, because the disk also has what is in memory."""
    return max(scenario.memory, scenario.disk_bytes) // entry_bytes(scenario.model)


def _find_lru_hits(requests: Requests, entries_max: int) -> NDArray[np.bool_]:
    """Return which requests would hit if each device had only its own LRU cache of `entries_max` entries."""
    is_hit = np.zeros(len(requests), bool)
    by_device = np.argsort(requests.devices, kind="stable")
    for indices in np.split(by_device, np.cumsum(np.bincount(requests.devices))[:-1]):
        cache: OrderedDict[int, None] = OrderedDict()
        hits = []
        for image in requests.images[indices].tolist():
            hits.append(image in cache)
            cache[image] = None
            cache.move_to_end(image)
            if len(cache) > entries_max:
                cache.popitem(last=False)
        is_hit[indices] = hits
    return is_hit


def _measure_miss_penalty_ms(local: RunRecord) -> float:
    """Return how much longer a miss took than a hit in memory."""
    miss_s = float(local.latencies[local.outcomes == Outcome.ENCODER].mean())
    return 1000 * (miss_s - local.scenario.profile.answer_s)


def _weigh_classes(record: RunRecord, classes: NDArray[np.int8], shares: NDArray[np.float64]) -> Estimate:
    """Return the hit rate and mean latency that `record` would have if its `classes` had these `shares`."""
    hit_rate = 0.0
    mean_s = 0.0
    for number in np.flatnonzero(shares):
        is_in_class = classes == number
        hit_rate += float(shares[number] * (record.outcomes[is_in_class] < Outcome.ENCODER).mean())
        mean_s += float(shares[number] * record.latencies[is_in_class].mean())
    return Estimate(round(hit_rate, 6), round_significant(1000 * mean_s))
