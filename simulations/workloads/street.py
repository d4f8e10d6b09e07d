"""A workload of street cameras that track vehicles from one camera to the next."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from .requests import HOUR_S, Requests, check_request_count, pack_ids, sort_requests


@dataclass(frozen=True)
class Street:
    """Vehicles pass a line of cameras, each of which requests the features of the same vehicle image.

    The first camera hands off its best crop with the track, and the others match against that crop. A vehicle reaches
    the next camera with probability `overlap` after `travel_s` ± 25%, and each camera makes `looks` requests while it
    is in view. A fraction `regulars` of the vehicles, such as delivery vans and buses, recur and have a stored image.
    Each camera sees `per_hour` vehicles per hour: 300 is a side street and 1,000 is a main road.
    """

    per_hour: float = 120.0
    overlap: float = 0.8
    travel_s: float = 20.0
    looks: int = 3
    regulars: float = 0.2
    regular_vehicles: int = 200

    def requests(self, devices: int, hours: float, rng: np.random.Generator) -> Requests:
        """Generate requests for vehicles that enter at a random camera and travel in a random direction."""
        check_request_count(self.per_hour * devices * hours * self.looks)
        hops = min(float(devices), 1 / max(1 - self.overlap, 1e-9))
        vehicles = int(rng.poisson(self.per_hour * devices * hours / hops))
        enters_at = rng.random(vehicles) * hours * HOUR_S
        camera = rng.integers(0, devices, vehicles)
        direction = np.where(rng.random(vehicles) < 0.5, 1, -1)
        is_regular = rng.random(vehicles) < self.regulars
        regular = rng.integers(0, self.regular_vehicles, vehicles)
        vehicle_image = np.where(is_regular, pack_ids(0, 0, regular), pack_ids(1, 0, np.arange(vehicles)))
        at, position, active = enters_at, camera, np.arange(vehicles)
        times, device_ids, images = [at[:0]], [position[:0]], [active[:0]]
        while len(active):
            for offset_s in range(self.looks):
                times.append(at + offset_s)
                device_ids.append(position)
                images.append(vehicle_image[active])
            position = position + direction[active]
            continues = (rng.random(len(active)) < self.overlap) & (position >= 0) & (position < devices)
            at = (at + self.travel_s * rng.uniform(0.75, 1.25, len(active)))[continues]
            position, active = position[continues], active[continues]
        time, device, image = np.concatenate(times), np.concatenate(device_ids), np.concatenate(images)
        is_within = time < hours * HOUR_S
        return sort_requests(time[is_within], device[is_within], image[is_within])
