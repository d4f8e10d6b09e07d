"""A workload of warehouse robots that use visual localization along shared routes."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from .requests import HOUR_S, Requests, check_request_count, pack_ids, sort_requests


@dataclass(frozen=True)
class Warehouse:
    """Robots follow each other around a loop and look up each waypoint's key frame in a stored map.

    A robot reaches a waypoint every `step_s` (2 m at 0.7 m/s). A fraction `overlap` of its route consists of main
    aisles that all robots share. As pallets move, each view cycles through `looks` states, changing every `changes_h`
    hours on average. A fraction `novel` of the views are unique because they contain a person or a forklift. The loop
    does not fit in a small cache, which makes it a realistic worst case for LRU.
    """

    waypoints: int = 600
    step_s: float = 3.0
    overlap: float = 0.8
    looks: int = 3
    changes_h: float = 4.0
    novel: float = 0.02

    def requests(self, devices: int, hours: float, rng: np.random.Generator) -> Requests:
        """Generate requests for robots that are spread evenly over the loop and vary in speed by up to 5%."""
        check_request_count(devices * hours * HOUR_S / self.step_s)
        shared = round(self.waypoints * self.overlap)
        times, device_ids, images = [], [], []
        phases = rng.random(self.waypoints * (devices + 1)) * self.changes_h
        for device in range(devices):
            step_s = self.step_s * (1 + rng.uniform(-0.05, 0.05))
            count = int(hours * HOUR_S / step_s)
            at = (np.arange(count) + rng.random(count) * 0.5) * step_s
            waypoint = (np.arange(count) + device * self.waypoints // max(devices, 1)) % self.waypoints
            is_own = waypoint >= shared
            place = np.where(is_own, waypoint + self.waypoints * (device + 1), waypoint)
            state = ((at / HOUR_S + phases[place]) // self.changes_h).astype(np.int64) % self.looks
            image = pack_ids(0, place, state)
            novel = pack_ids(1, device, np.arange(count))
            times.append(at)
            device_ids.append(np.full(count, device, np.int64))
            images.append(np.where(rng.random(count) < self.novel, novel, image))
        return sort_requests(np.concatenate(times), np.concatenate(device_ids), np.concatenate(images))
