"""Synthetic requests for disks that hold `room` distinct entries.

Each function returns the requested image numbers, and the index from which hits count. Images from `ONE_OFF` upward
never repeat, and are left out of the hit ratios.
"""

from __future__ import annotations

import numpy as np
from numpy.random import Generator
from numpy.typing import NDArray

ONE_OFF = 10**7
ZIPF_EXPONENT = 0.9

Images = NDArray[np.int64]
Requests = tuple[Images, int]


def draw_zipf(rng: Generator, images: int, count: int) -> Images:
    weights = np.arange(1, images + 1) ** -ZIPF_EXPONENT
    return rng.choice(images, count, p=weights / weights.sum())


def add_one_offs(rng: Generator, images: Images, share: float) -> Images:
    """Scatter one-off images among `images`, so that they are a `share` of all requests."""
    mixed = ONE_OFF + np.arange(round(len(images) / (1 - share)))
    mixed[np.sort(rng.choice(len(mixed), len(images), replace=False))] = images
    return mixed


def kiosk(room: int, rng: Generator) -> Requests:
    """A catalog of 60% of the disk, and as many one-off images as requests for it."""
    return add_one_offs(rng, draw_zipf(rng, room * 6 // 10, 10 * room), 0.5), 10 * room


def nightly_job(room: int, rng: Generator) -> Requests:
    """Five days with a catalog of half the disk. Each night, a job stores 1.5 disks of new images."""
    job = room * 3 // 2
    parts = []
    for day in range(5):
        parts += [ONE_OFF + day * job + np.arange(job), draw_zipf(rng, room // 2, 2 * room)]
    return np.concatenate(parts), 7 * room


def playlist(room: int, rng: Generator) -> Requests:
    """Six passes over 1.2 disks in the same order."""
    size = room * 12 // 10
    return np.tile(rng.permutation(size), 6), 2 * size


def long_playlist(room: int, rng: Generator) -> Requests:
    """Five passes over two disks, which a cluster could hold only by giving up every second copy."""
    return np.tile(rng.permutation(2 * room), 5), 4 * room


def playlist_with_one_offs(room: int, rng: Generator) -> Requests:
    return add_one_offs(rng, np.tile(np.arange(room * 12 // 10), 9), 0.1), 4 * room


def epochs(room: int, rng: Generator) -> Requests:
    """Five shuffled passes over 1.5 disks."""
    return np.concatenate([rng.permutation(room * 3 // 2) for _ in range(5)]), 3 * room


def large_catalog(room: int, rng: Generator) -> Requests:
    return draw_zipf(rng, 5 * room, 16 * room), 6 * room


def brief_popularity(room: int, rng: Generator) -> Requests:
    """Each image is requested about three times within 1.5 disks of new ones, and then never again."""
    count = 16 * room
    return np.arange(count) // 3 + rng.integers(0, room * 3 // 2, count), 6 * room


def small_data_set(room: int, rng: Generator) -> Requests:
    return _pass_after_catalog(room, rng, catalog_requests=12 * room, size=room * 85 // 100)


def large_data_set(room: int, rng: Generator) -> Requests:
    return _pass_after_catalog(room, rng, catalog_requests=6 * room, size=room * 3 // 2)


def _pass_after_catalog(room: int, rng: Generator, catalog_requests: int, size: int) -> Requests:
    """A catalog of two disks, and then four passes over `size` new images. The last three count."""
    catalog = add_one_offs(rng, draw_zipf(rng, 2 * room, catalog_requests), 0.2)
    return np.concatenate([catalog, 5 * room + np.tile(np.arange(size), 4)]), len(catalog) + size
