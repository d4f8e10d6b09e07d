"""A shop floor: shelf cameras, service robots and price scanners that look up product photographs."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ...protocol.errors import InvalidValue
from .requests import HOUR_S, Requests, opening_hours_rate, pack_ids, poisson_arrivals, sample_zipf, sort_requests


@dataclass(frozen=True)
class Retail:
    """Devices request product photos, which they all share, and scenes from their own part of the shop.

    Raw sensor data never repeats bit for bit, but these images do: product photos are files, and a change detector
    resends the stored key frame of a scene that it recognizes. Each request is for one of the following:

    - With probability `novel`, a new image.
    - Otherwise, with probability `overlap`, a product photo drawn from a Zipf distribution with exponent 0.9. Web
      requests have exponents of 0.6 to 1.03 (Krashakov et al., cs/0404010).
    - Otherwise, one of the device's 24 × 10 scenes, most likely from the current or an adjacent hour. Scenes recur
      daily, as lighting, stock and visitors do.
    """

    per_hour: float = 360.0
    """The request rate per device during opening hours. The default is one every ten seconds."""
    overlap: float = 0.5
    products: int = 3000
    exponent: float = 0.9
    scenes_per_hour: int = 10
    novel: float = 0.03
    opens: float = 8.0
    closes: float = 21.0

    def __post_init__(self) -> None:
        if not self.opens < self.closes:
            raise InvalidValue(f"opens = {self.opens:g}, closes = {self.closes:g}: closes must be later than opens")

    def catalog_ids(self) -> NDArray[np.int64]:
        """Return the IDs of the product photos, which every shop of a chain has."""
        return pack_ids(0, 0, np.arange(self.products))

    def requests(self, devices: int, hours: float, rng: np.random.Generator) -> Requests:
        """Generate requests starting at midnight, or at opening time if the run is shorter than a day."""
        start_hour = 0.0 if hours >= 24 else self.opens
        rate = opening_hours_rate(self.per_hour, self.opens, self.closes)
        times, device_ids = poisson_arrivals(rng, devices, hours, lambda hour: rate(start_hour + hour))
        count = len(times)
        products = pack_ids(0, 0, sample_zipf(rng, self.products, self.exponent, count))
        hour = (np.floor(start_hour + times / HOUR_S + rng.normal(0, 0.7, count)) % 24).astype(np.int64)
        scenes = pack_ids(
            1, device_ids, hour * self.scenes_per_hour + sample_zipf(rng, self.scenes_per_hour, 0.8, count)
        )
        images = np.where(rng.random(count) < self.overlap, products, scenes)
        novel = pack_ids(2, 0, np.arange(count))
        return sort_requests(times, device_ids, np.where(rng.random(count) < self.novel, novel, images))
