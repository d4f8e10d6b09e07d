"""Workloads of kiosks that display catalog images, with and without a flash crowd."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ...protocol.errors import InvalidValue
from .requests import HOUR_S, Requests, pack_ids, poisson_arrivals, sample_zipf, sort_requests


@dataclass(frozen=True)
class Kiosks:
    """Independent visitors choose images from a catalog with Zipf-distributed popularity.

    Each image is replaced after `lifetime_h` hours on average. With probability `overlap`, a visitor uses the shared
    catalog; otherwise they use the kiosk's catalog of local offers, which is a tenth of the size. As in `Retail`, the
    exponent is an estimate.
    """

    per_hour: float = 240.0
    overlap: float = 0.8
    catalogue: int = 5000
    exponent: float = 1.0
    lifetime_h: float = 48.0

    def catalog_ids(self) -> NDArray[np.int64]:
        """Return the IDs of the shared catalog's images at the start, before any is replaced."""
        return pack_ids(0, np.arange(self.catalogue), 0)

    def requests(self, devices: int, hours: float, rng: np.random.Generator) -> Requests:
        """Generate Poisson requests at a constant rate."""
        times, device_ids = poisson_arrivals(rng, devices, hours, lambda hour: self.per_hour)
        return sort_requests(times, device_ids, self._choose_images(times, device_ids, devices, rng))

    def _choose_images(
        self, times: NDArray[np.float64], device_ids: NDArray[np.int64], devices: int, rng: np.random.Generator
    ) -> NDArray[np.int64]:
        """Return a random image ID for each arrival, from the shared or the local catalog."""
        count, local_size = len(times), max(1, self.catalogue // 10)
        is_common = rng.random(count) < self.overlap
        rank = np.where(
            is_common,
            sample_zipf(rng, self.catalogue, self.exponent, count),
            sample_zipf(rng, local_size, self.exponent, count),
        )
        catalog_id = np.where(is_common, 0, device_ids + 1)
        phase = rng.random((devices + 1, self.catalogue)) * self.lifetime_h
        revision = ((times / HOUR_S + phase[catalog_id, rank]) // self.lifetime_h).astype(np.int64)
        return pack_ids(catalog_id, rank, revision)


@dataclass(frozen=True)
class FlashCrowd(Kiosks):
    """The kiosk workload plus a spike of requests for `crowd_images` images, as after a goal, news or a discount.

    The spike starts mid-run, lasts `crowd_minutes` and multiplies every kiosk's request rate by `crowd_factor`.
    """

    crowd_minutes: float = 10.0
    crowd_images: int = 5
    crowd_factor: float = 15.0

    def __post_init__(self) -> None:
        if not self.crowd_factor >= 1:
            raise InvalidValue(f"crowd_factor = {self.crowd_factor:g}: expected 1 or more")

    def requests(self, devices: int, hours: float, rng: np.random.Generator) -> Requests:
        """Generate the normal kiosk requests and add those of the spike."""
        times, device_ids = poisson_arrivals(rng, devices, hours, lambda hour: self.per_hour)
        images = self._choose_images(times, device_ids, devices, rng)
        crowd_h = min(self.crowd_minutes / 60, hours / 2)
        offsets, source = poisson_arrivals(rng, devices, crowd_h, lambda hour: self.per_hour * (self.crowd_factor - 1))
        hot_images = pack_ids(devices + 1, 0, rng.integers(0, self.crowd_images, len(offsets)))
        return sort_requests(
            np.concatenate([times, hours / 2 * HOUR_S + offsets]),
            np.concatenate([device_ids, source]),
            np.concatenate([images, hot_images]),
        )
