"""The edge vision workload follows its parameters."""

from __future__ import annotations

import itertools
import subprocess
import sys
from collections import Counter, defaultdict

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations.workloads.edge_vision import HOUR_S, CameraRequest, EdgeVision

SMALL = EdgeVision(cameras=3, things_per_scene=200)


def generate(site: EdgeVision, seed: int = 1) -> list[CameraRequest]:
    return list(site.requests(seed))


def kind(request: CameraRequest) -> str:
    return request.key.split("/")[0]


def scene(request: CameraRequest) -> int:
    return int(request.key.split("/")[1])


def test_requests_are_ordered_and_sizes_are_stable() -> None:
    requests = generate(SMALL)
    assert all(previous.time_s <= current.time_s for previous, current in itertools.pairwise(requests))
    assert requests[-1].time_s < SMALL.days * 24 * HOUR_S
    assert len({(request.key, request.size) for request in requests}) == len({request.key for request in requests})
    assert {request.camera for request in requests} == {0, 1, 2}


def test_different_seeds_give_different_sites() -> None:
    site = EdgeVision(cameras=1, things_per_scene=50)
    assert generate(site, 1) == generate(site, 1)
    assert generate(site, 1)[:100] != generate(site, 2)[:100]


def test_requests_do_not_depend_on_hash_seed() -> None:
    script = (
        "import hashlib; from edgecache.simulations.workloads.edge_vision import EdgeVision;"
        "print(hashlib.sha256(repr([*EdgeVision(cameras=1, things_per_scene=50).requests(3)]).encode()).hexdigest())"
    )

    def digest(hash_seed: str) -> bytes:
        environment = {"PYTHONHASHSEED": hash_seed}
        return subprocess.run([sys.executable, "-c", script], env=environment, capture_output=True, check=True).stdout

    assert digest("1") == digest("2") != b""


def test_scenes_recur_daily() -> None:
    site = EdgeVision(cameras=1, away_per_day=0, tour_views=0, passers_by=0, again=0, late_share=1)
    by_hour = defaultdict(set)
    for request in generate(site):
        by_hour[int(request.time_s // HOUR_S)].add(scene(request))
    assert all(len(scenes) == 1 for scenes in by_hour.values())
    assert all(by_hour[hour] == by_hour[hour + 24] for hour in range(24))
    assert len(set().union(*by_hour.values())) > 2


def test_popularity_is_skewed() -> None:
    count = Counter(request.key for request in generate(SMALL) if kind(request) == "thing")
    ranked = sorted(count.values(), reverse=True)
    assert sum(ranked[: len(ranked) // 10]) > 0.35 * sum(ranked)


def test_requests_are_bursty_and_passersby_never_return() -> None:
    requests = [request for request in generate(SMALL) if kind(request) == "passer-by"]
    count = Counter(request.key for request in requests)
    assert 1.55 < len(requests) / len(count) < 1.8  # 1 / (1 - 0.4)
    times = defaultdict(list)
    for request in requests:
        times[request.key].append(request.time_s)
    assert max(max(burst) - min(burst) for burst in times.values()) < 200
    encounters = generate(EdgeVision(cameras=1, again=0, tour_views=0))
    share = sum(kind(request) == "passer-by" for request in encounters) / len(encounters)
    assert 0.13 < share < 0.17


@pytest.mark.parametrize(("overlap", "low", "high"), [(0, 0, 0), (0.3, 0.2, 0.4), (1, 1, 1)])
def test_overlap_sets_fraction_of_shared_objects(overlap: float, low: float, high: float) -> None:
    site = EdgeVision(days=1, things_per_scene=300, overlap=overlap, zipf=0, passers_by=0, tour_views=0, restocked=0)
    requests = generate(site)
    by_site = sum(request.key.split("/")[2] == "site" for request in requests) / len(requests)
    assert low <= by_site <= high
    cameras = defaultdict(set)
    for request in requests:
        cameras[request.key].add(request.camera)
    assert (max(map(len, cameras.values())) > 1) == (overlap > 0)


def test_restocked_objects_never_return() -> None:
    site = EdgeVision(cameras=1, scenes=1, zipf=0, passers_by=0, tour_views=0, restocked=0.5, things_per_scene=100)
    days = [set[str](), set[str]()]
    for request in generate(site):
        days[int(request.time_s // (24 * HOUR_S))].add(request.key)
    assert 0.35 < len(days[0] & days[1]) / 100 < 0.65


def test_a_tour_has_its_views_in_order_every_half_hour() -> None:
    site = EdgeVision(cameras=1, scenes=1, away_per_day=0, tour_views=10)
    views = [int(request.key.split("/")[3]) for request in generate(site) if kind(request) == "view"]
    assert len(views) == 10 * 48 * 2
    assert all(current == (previous + 1) % 10 for previous, current in itertools.pairwise(views))


def test_camera_is_diverted_and_returns() -> None:
    site = EdgeVision(cameras=1, tour_views=0, passers_by=0, again=0, late_share=1)
    by_hour = defaultdict(set)
    for request in generate(site):
        by_hour[int(request.time_s // HOUR_S)].add(scene(request))
    assert any(len(scenes) > 1 for scenes in by_hour.values())


@pytest.mark.parametrize(
    ("parameters", "reason"),
    [
        ({"cameras": 0}, "edge-vision: cameras is 0, but must be at least 1"),
        ({"overlap": 1.5}, "edge-vision: overlap is 1.5, but must be a fraction from 0 to 1"),
        ({"again": 1.0}, "edge-vision: again is 1, but must be from 0 to below 1"),
        ({"view_s": 0.0}, "edge-vision: view_s is 0, but must be above 0"),
        ({"tour_every_s": 60.0}, "edge-vision: tour_every_s is 60, but must be no shorter than the tour, 300 s"),
    ],
)
def test_impossible_parameters_are_refused(parameters: dict[str, float], reason: str) -> None:
    with pytest.raises(InvalidValue) as error:
        EdgeVision(**parameters)  # type: ignore[arg-type]
    assert str(error.value) == reason
