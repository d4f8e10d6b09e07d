"""A workload of drones that repeatedly survey adjacent strips of ground."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from .requests import HOUR_S, Requests, check_request_count, pack_ids, sort_requests


@dataclass(frozen=True)
class Drones:
    """Each drone sweeps back and forth over its strip tile by tile, lands to swap batteries, and repeats the flight.

    A tile is one image of the map that the drones build and match their view against. A strip is `strip` tiles wide and
    `length` tiles long, and adjacent strips share a fraction `overlap` of their tiles. (Photogrammetry needs 60 to 80%
    forward overlap and at least 30% side overlap.) Between flights, a fraction `changed` of the tiles changes
    permanently.
    """

    strip: int = 10
    length: int = 60
    overlap: float = 0.4
    tile_s: float = 2.0
    pause_s: float = 300.0
    changed: float = 0.05

    def requests(self, devices: int, hours: float, rng: np.random.Generator) -> Requests:
        """Generate requests for drones that take off five seconds apart."""
        spacing = max(1, round(self.strip * (1 - self.overlap)))
        flight_s = self.strip * self.length * self.tile_s
        flights = int(np.ceil(hours * HOUR_S / (flight_s + self.pause_s)))
        columns, rows = spacing * devices + self.strip, self.length
        check_request_count(flights * self.length * max(columns, devices * self.strip))
        revision = np.cumsum(rng.random((flights, columns, rows)) < self.changed, axis=0)
        times, device_ids, images = [], [], []
        line, along = np.divmod(np.arange(self.strip * rows), rows)
        along = np.where(line % 2 == 0, along, rows - 1 - along)
        for device in range(devices):
            column = device * spacing + line
            for flight in range(flights):
                at = flight * (flight_s + self.pause_s) + device * 5.0 + np.arange(len(line)) * self.tile_s
                times.append(at + rng.random(len(line)) * 0.5)
                device_ids.append(np.full(len(line), device, np.int64))
                images.append(pack_ids(column * rows + along, revision[flight, column, along]))
        time, source, image = np.concatenate(times), np.concatenate(device_ids), np.concatenate(images)
        is_within = time < hours * HOUR_S
        return sort_requests(time[is_within], source[is_within], image[is_within])
