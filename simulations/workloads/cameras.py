"""Adapts the `EdgeVision` model, whose scenes recur by the hour, to a cluster workload."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import takewhile

import numpy as np

from .edge_vision import HOURS_PER_DAY, EdgeVision
from .requests import HOUR_S, Requests, check_request_count, sort_requests


@dataclass(frozen=True)
class Cameras:
    """A workload that exposes some parameters of `EdgeVision`, where they are documented.

    A run shorter than a day starts at the hour `begins`, which defaults to 08:00.
    """

    overlap: float = 0.3
    things_per_scene: int = 1500
    things_per_hour: float = 360.0
    exponent: float = 0.9
    begins: float = 8.0

    def requests(self, devices: int, hours: float, rng: np.random.Generator) -> Requests:
        """Generate requests with one camera per device."""
        check_request_count(devices * hours * self.things_per_hour / (1 - EdgeVision.again))
        start_s = (self.begins if hours < HOURS_PER_DAY else 0.0) * HOUR_S
        site = EdgeVision(
            cameras=devices,
            days=int(np.ceil((start_s / HOUR_S + hours) / HOURS_PER_DAY)),
            things_per_scene=self.things_per_scene,
            things_per_hour=self.things_per_hour,
            overlap=self.overlap,
            zipf=self.exponent,
        )
        events = takewhile(
            lambda event: event.time_s < start_s + hours * HOUR_S, site.requests(int(rng.integers(2**31)))
        )
        image_ids: dict[str, int] = {}
        rows = [
            (event.time_s - start_s, event.camera, image_ids.setdefault(event.key, len(image_ids)))
            for event in events
            if event.time_s >= start_s
        ]
        times, device_ids, images = zip(*rows, strict=True) if rows else ((), (), ())
        return sort_requests(np.array(times, np.float64), np.array(device_ids, np.int64), np.array(images, np.int64))
