"""Synthetic workloads are deterministic, ordered and follow their parameters."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.simulations.workloads.catalog import WORKLOADS, create_workload
from edgecache.simulations.workloads.requests import Requests, pack_ids

NAMES = sorted(WORKLOADS)


def generate(name: str, devices: int = 6, hours: float = 3.0, seed: int = 1, **parameters: float) -> Requests:
    return create_workload(name, parameters).requests(devices, hours, np.random.default_rng(seed))


def shared_fraction(requests: Requests) -> float:
    """Return the fraction of requests for images that more than one device requests."""
    pairs = np.unique(np.stack([requests.images, requests.devices]), axis=1)
    devices_of_image = np.bincount(pairs[0])
    return float((devices_of_image[requests.images] > 1).mean())


@pytest.mark.parametrize("name", NAMES)
def test_requests_come_in_order_from_existing_devices(name: str) -> None:
    requests = generate(name, frames_per_s=0.2) if name == "video" else generate(name)
    assert len(requests) > 1000
    assert (np.diff(requests.times) >= 0).all()
    assert 0 <= requests.times[0] <= requests.times[-1] < 3 * 3600 + 10
    assert set(requests.devices.tolist()) == set(range(6))
    first_accesses = requests.images[np.sort(np.unique(requests.images, return_index=True)[1])]
    assert (first_accesses == np.arange(len(first_accesses))).all()


@pytest.mark.parametrize("name", NAMES)
def test_workloads_are_deterministic(name: str) -> None:
    first, same, other = generate(name, hours=0.5), generate(name, hours=0.5), generate(name, hours=0.5, seed=2)
    assert (first.times == same.times).all()
    assert (first.images == same.images).all()
    assert len(first) != len(other) or (first.times != other.times).any()


@pytest.mark.parametrize("name", NAMES)
def test_higher_overlap_shares_more_images(name: str) -> None:
    recorded = {"novel": 0.2, "hours": 0.3} if name == "video" else {}  # Live frames are never shared.
    less, more = (shared_fraction(generate(name, overlap=overlap, **recorded)) for overlap in (0.1, 0.9))
    assert more > less + 0.2


@pytest.mark.parametrize("name", NAMES)
def test_short_single_device_workload_is_valid(name: str) -> None:
    assert len(generate(name, devices=1, hours=0.2)) > 0


def test_flash_crowd_requests_few_images_mid_run() -> None:
    requests = generate("flash-crowd", hours=2.0, crowd_minutes=10.0)
    minutes = np.bincount((requests.times // 60).astype(int), minlength=120)
    assert minutes[60:70].min() > 5 * minutes[:60].mean()
    crowd = requests.images[(requests.times >= 3600) & (requests.times < 4200)]
    assert np.sort(np.bincount(crowd))[-5:].sum() > 0.8 * len(crowd)


@pytest.mark.parametrize("name", NAMES)
def test_very_short_duration_gives_empty_workload(name: str) -> None:
    assert len(generate(name, devices=1, hours=1e-9)) == 0


HIGH_RATES: dict[str, Any] = {
    "street": {"per_hour": 1e6},
    "video": {"frames_per_s": 1e6},
    "warehouse": {"step_s": 1e-5},
}
HIGH_RATES |= {"drones": {"tile_s": 1e-5}, "cameras": {"things_per_hour": 1e6}}


@pytest.mark.parametrize("name", NAMES)
def test_request_limit_is_checked_before_generation(name: str) -> None:
    with pytest.raises(InvalidValue, match="requests, at most 20,000,000"):
        generate(name, devices=1000, hours=100, **HIGH_RATES.get(name, {"per_hour": 1e6}))


def test_camera_requests_new_image_only_for_key_frames() -> None:
    """`edgecache watch` reuses 41% of one static clip at this fidelity, 30% of the other, and no moving frames."""
    requests = generate("video", devices=4, hours=0.1, still=0.5, frames_per_s=5, promise=0.8)
    images = [requests.images[requests.devices == device] for device in range(4)]
    reused = [1 - len(np.unique(seen)) / len(seen) for seen in images]
    assert reused == pytest.approx([0.41, 0.3, 0, 0], abs=0.05)
    strict = generate("video", devices=1, hours=0.1, frames_per_s=5, promise=0.9999)
    assert len(np.unique(strict.images)) > 1.5 * len(np.unique(images[0]))


def test_packed_ids_do_not_collide() -> None:
    largest = 2**26 - 1
    assert len(set(pack_ids(1, np.array([0, largest, 0, largest]), np.array([0, 0, largest, largest])).tolist())) == 4
    with pytest.raises(InvalidValue, match="more than 67,108,864 items of one kind"):
        pack_ids(1, 0, np.array([largest + 1]))


def test_synthetic_digests_are_unique() -> None:
    requests = generate("kiosks")
    assert len({requests.digest(image) for image in range(100)}) == 100


@pytest.mark.parametrize(
    ("name", "parameters", "reason"),
    [
        ("carnival", {}, "unknown workload 'carnival'; choose from retail, warehouse, street"),
        ("retail", {"shelves": 3}, "workload retail has no parameter 'shelves'; choose from per_hour, overlap"),
        ("retail", {"overlap": 1.5}, "overlap = 1.5 of workload retail: expected a fraction from 0 to 1"),
        ("retail", {"per_hour": 0}, "per_hour = 0 of workload retail: expected a number above 0"),
        (
            "retail",
            {"per_hour": float("nan")},
            "per_hour = nan of workload retail: expected a number above 0 to 1048576",
        ),
        (
            "retail",
            {"per_hour": float("inf")},
            "per_hour = inf of workload retail: expected a number above 0 to 1048576",
        ),
        ("retail", {"products": 2**21}, "products = 2097152 of workload retail: expected a number above 0 to 1048576"),
        ("retail", {"opens": 25}, "opens = 25 of workload retail: expected a number from 0 to 24"),
        ("retail", {"opens": 20, "closes": 6}, "opens = 20, closes = 6: closes must be later than opens"),
        ("flash-crowd", {"crowd_factor": 0.5}, "crowd_factor = 0.5: expected 1 or more"),
        ("drones", {"pause_s": -1200}, "pause_s = -1200 of workload drones: expected a number from 0 to 1048576"),
        ("retail", {"products": "many"}, "products = 'many' of workload retail: expected a number such as 3000"),
        ("video", {"film": 3}, "film = 3 of workload video: expected a file name"),
        ("video", {"film": "nowhere.npz"}, "nowhere.npz: No such file or directory"),
        ("video", {"promise": 0}, "promise = 0 of workload video: expected a number above 0 to 1"),
        ("retail", {"products": 2.5}, "products = 2.5 of workload retail: expected a number such as 3000"),
    ],
)
def test_invalid_parameter_is_reported(name: str, parameters: dict[str, float], reason: str) -> None:
    with pytest.raises(InvalidValue, match=reason.replace(".", r"\.")):
        create_workload(name, parameters)
