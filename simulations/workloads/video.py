"""Cameras whose frames are encoded only where something has changed, by the rule of `edgecache watch`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from ...client.video.reuse import PROMISE, Limit
from .films import Film, read
from .requests import HOUR_S, Requests, bounded, in_order, numbered, zipf

# Recorded by `edgecache-sim record`; docs/simulations.md says of what.
_STILL, _MOVING = ("bottles", "road"), ("hands", "driving")


@dataclass(frozen=True)
class Video:
    """Cameras at a steady rate; a frame like an earlier one needs the features of that one again.

    Which frames do, the reuse rule itself decides, which learns a limit for each camera while it goes. It is told how
    far apart recorded frames are. A share `still` of the cameras hang still, the others move; or all see `film`, your
    own. A film is seen again and again, each time as something new: live frames never recur bit for bit. Only with less
    than 1 for `novel` some are recordings that are looked at again: one of `scenes`, of which the share `overlap` are
    the neighbours', too.
    """

    frames_per_s: float = 0.5
    still: float = 0.7
    scenes: int = 60
    overlap: float = 0.5
    novel: float = 1.0
    promise: float = PROMISE
    film: str = ""

    def __post_init__(self) -> None:
        if self.film:
            read(Path(self.film))  # what is wrong with it is told before the run

    def requests(self, devices: int, hours: float, rng: np.random.Generator) -> Requests:
        """Requests of cameras that are not in step."""
        bounded(devices * hours * HOUR_S * self.frames_per_s)
        films = self._films(devices)
        times, of, images = [], [], []
        count = int(hours * HOUR_S * self.frames_per_s)
        for device, film in enumerate(films):
            times.append((np.arange(count) + rng.random()) / self.frames_per_s)
            of.append(np.full(count, device, np.int64))
            images.append(self._seen(film, device, devices, count, rng))
        time, source, image = np.concatenate(times), np.concatenate(of), np.concatenate(images)
        is_within = time < hours * HOUR_S
        return in_order(time[is_within], source[is_within], image[is_within])

    def _films(self, devices: int) -> list[Film]:
        if self.film:
            return [read(Path(self.film))] * devices
        still = round(self.still * devices)
        names = [_STILL[number % 2] if number < still else _MOVING[number % 2] for number in range(devices)]
        return [read(Path(__file__).with_name(f"{name}.npz")) for name in names]

    def _seen(self, film: Film, device: int, devices: int, count: int, rng: np.random.Generator) -> NDArray[np.int64]:
        """The picture whose features each of a camera's `count` frames needs."""
        limit = Limit(self.promise)
        step = max(1, round(film.fps / self.frames_per_s))
        seen, number = [np.zeros(0, np.int64)], 0
        while count > 0:
            source, recording, begins = device, self.scenes + number, int(rng.integers(min(step, len(film))))
            if rng.random() >= self.novel:
                source = devices if rng.random() < self.overlap else device
                recording, begins = int(zipf(rng, self.scenes, 0.8, 1)[0]), 0
            frames = film.shown(range(begins, len(film), step), limit)[:count]
            seen.append(numbered(source, recording, np.array(frames, np.int64)))
            count, number = count - len(frames), number + 1
        return np.concatenate(seen)
