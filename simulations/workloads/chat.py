"""A workload of chats with a vision-language model that receives the whole conversation on every turn."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from ...protocol.errors import InvalidValue
from .requests import HOUR_S, Requests, check_request_count, pack_ids, poisson_arrivals, sample_zipf, sort_requests


@dataclass(frozen=True)
class Chat:
    """Each device starts `per_hour` chats per hour, and each turn requests the features of every image so far.

    Each turn adds an image until there are `pictures`, so five turns about two images make nine requests.
    `benchmarks/cached/chat.py` runs the same chat with a real model. With probability `overlap`, an image is drawn from
    a shared, Zipf-distributed set of `catalogue` images; otherwise it is new. With probability `returns`, the chat
    resumes for another `turns` turns after a mean of `returns_h` hours.
    """

    per_hour: float = 10.0
    turns: int = 5
    pictures: int = 2
    turn_s: float = 60.0
    overlap: float = 0.3
    catalogue: int = 200
    exponent: float = 0.9
    returns: float = 0.3
    returns_h: float = 2.0

    def __post_init__(self) -> None:
        if self.pictures > self.turns:
            raise InvalidValue(f"pictures = {self.pictures}, turns = {self.turns}: pictures must not exceed turns")

    def catalog_ids(self) -> NDArray[np.int64]:
        """Return the IDs of the images that all users share."""
        return pack_ids(0, 0, np.arange(self.catalogue))

    def requests(self, devices: int, hours: float, rng: np.random.Generator) -> Requests:
        """Generate requests at a constant rate. The requests of one turn are simultaneous."""
        check_request_count(devices * hours * self.per_hour * self.turns * self.pictures * (1 + self.returns))
        starts, chat_devices = poisson_arrivals(rng, devices, hours, lambda hour: self.per_hour)
        shape = len(starts), self.pictures
        common = pack_ids(0, 0, sample_zipf(rng, self.catalogue, self.exponent, starts.size * self.pictures)).reshape(
            shape
        )
        unique = pack_ids(1, 0, np.arange(starts.size * self.pictures)).reshape(shape)
        chat_images = np.where(rng.random(shape) < self.overlap, common, unique)
        is_resumed = rng.random(len(starts)) < self.returns
        resumes = starts + self.turns * self.turn_s + rng.exponential(self.returns_h * HOUR_S, len(starts))
        turn, slot = np.divmod(np.arange(self.turns * self.pictures), self.pictures)
        times, device_ids, images = [], [], []
        for start, device, image_ids, is_included in (
            (starts, chat_devices, chat_images, slot <= turn),
            (resumes[is_resumed], chat_devices[is_resumed], chat_images[is_resumed], slot <= self.turns),
        ):
            times.append(np.add.outer(start, turn[is_included] * self.turn_s).ravel())
            device_ids.append(np.repeat(device, is_included.sum()))
            images.append(image_ids[:, slot[is_included]].ravel())
        time, source, image = np.concatenate(times), np.concatenate(device_ids), np.concatenate(images)
        is_within = time < hours * HOUR_S
        return sort_requests(time[is_within], source[is_within], image[is_within])
