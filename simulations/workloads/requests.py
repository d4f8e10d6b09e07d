"""The request sequence that workloads produce, and helpers for generating one."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from ...protocol.errors import InvalidValue

HOUR_S = 3600.0
REQUESTS_MAX = 20_000_000
"""The limit per run. At this size the arrays take a gigabyte and the simulation takes days."""
_PART_BITS = 26
SHARED_IDS_END = 2 ** (2 * _PART_BITS)
"""In a workload with a catalog, an ID of three parts whose first is 0 means the same image at every site."""


@dataclass(frozen=True, slots=True, eq=False)
class Requests:
    """Requests in time order: at `times[i]` seconds, device `devices[i]` requests the features of image `images[i]`."""

    times: NDArray[np.float64]
    devices: NDArray[np.int64]
    images: NDArray[np.int64]
    digests: Sequence[bytes] | None = field(default=None)
    """The digest of each image, or None to use synthetic digests."""
    sizes: NDArray[np.int64] | None = field(default=None)
    """The file size of each image (0 if unknown), or None if no sizes are known."""
    device_names: Sequence[str] = ()
    """The name of each device in a log."""
    warnings: Sequence[str] = ()
    """How these requests differ from the log that they came from."""
    entry_sizes: NDArray[np.int64] | None = None
    """The payload size of each image's entry (0 if unknown), or None if all have the size of the scenario's model."""
    encoder: str = ""
    """The name, without a version, of the encoder that most of a log's requests are for."""
    ids: NDArray[np.int64] = field(default_factory=lambda: np.zeros(0, np.int64))
    """The ID by which other sites and libraries know each image."""
    sites: NDArray[np.int64] | None = None
    """The site of each request, or None if they all come from one."""
    site_names: Sequence[str] = ()
    shared_at: NDArray[np.float64] | None = None
    """When another site first requests each image (infinity if none does), or None if there is no other site."""
    in_library: NDArray[np.bool_] | None = None
    """Whether the library has each image, or None if there is no library."""
    library_images: int = 0
    """The size of the library, including images that nobody requests."""
    addresses: Sequence[str] = ()
    """The clients in a web server's log, before any are merged. Other workloads have none."""
    urls: NDArray[np.int64] | None = None
    """The ID of each URL in a web server's log and the first image that it served, with the shape (URLs, 2)."""
    caveat: str = ""
    """A warning that these may not be the log's images, which belongs beside the verdict."""

    def __len__(self) -> int:
        return len(self.times)

    @property
    def active_devices(self) -> int:
        """The number of devices that send requests."""
        return len(np.unique(self.devices))

    @property
    def all_warnings(self) -> list[str]:
        """The `warnings`, followed by any `caveat`."""
        return [*self.warnings, self.caveat] if self.caveat else list(self.warnings)

    def device_name(self, device: int) -> str:
        """Return the device's name in the log, or a generated one."""
        return self.device_names[device] if device < len(self.device_names) else f"n{device}"

    def digest(self, image: int) -> bytes:
        """Return the recorded or synthetic SHA-256 digest for an image ID."""
        return self.digests[image] if self.digests is not None else sha256(b"image %d" % image).digest()


class Workload(Protocol):
    """A generator of synthetic requests. Implementations are dataclasses whose fields are the parameters."""

    def requests(self, devices: int, hours: float, rng: np.random.Generator) -> Requests:
        """Generate `hours` of requests for `devices` devices. The result is determined by the state of `rng`."""


def sort_requests(times: NDArray[np.float64], devices: NDArray[np.int64], images: NDArray[np.int64]) -> Requests:
    """Sort requests by time and then device, and renumber the images from 0 in order of first access."""
    order = np.lexsort((devices, times))
    ids, first, numbers = np.unique(images[order], return_index=True, return_inverse=True)
    by_first_use = np.empty(len(first), np.int64)
    by_first_use[np.argsort(first)] = np.arange(len(first))
    return Requests(times[order], devices[order], by_first_use[numbers], ids=ids[np.argsort(first)])


def poisson_arrivals(
    rng: np.random.Generator, devices: int, hours: float, per_hour: Callable[[float], float]
) -> tuple[NDArray[np.float64], NDArray[np.int64]]:
    """Return the unsorted times and device IDs of Poisson arrivals. `per_hour(hour)` is the mean rate per device."""
    times, device_ids = [], []
    lengths_h = [min(1.0, hours - hour) for hour in range(int(np.ceil(hours)))]
    check_request_count(devices * sum(per_hour(hour) * length_h for hour, length_h in enumerate(lengths_h)))
    for hour, length_h in enumerate(lengths_h):
        counts = rng.poisson(per_hour(hour) * length_h, devices)
        device_ids.append(np.repeat(np.arange(devices), counts))
        times.append((hour + rng.random(int(counts.sum())) * length_h) * HOUR_S)
    return np.concatenate(times), np.concatenate(device_ids)


def sample_zipf(rng: np.random.Generator, items: int, exponent: float, count: int) -> NDArray[np.int64]:
    """Sample `count` ranks from 0 to `items` - 1, where rank r has the weight 1 / (r + 1) ** exponent."""
    cumulative = np.cumsum(1 / np.arange(1, items + 1) ** exponent)
    ranks: NDArray[np.int64] = np.searchsorted(cumulative, rng.random(count) * cumulative[-1]).astype(np.int64)
    return ranks


def opening_hours_rate(per_hour: float, opens: float, closes: float) -> Callable[[float], float]:
    """Return a function from hours since midnight to the request rate: `per_hour` when open, 2% of it when closed."""
    return lambda hour: per_hour if opens <= hour % 24 < closes else per_hour / 50


def check_request_count(requests: float) -> None:
    """Raise `InvalidValue` if `requests` exceeds `REQUESTS_MAX`."""
    if requests > REQUESTS_MAX:
        raise InvalidValue(f"{requests:,.0f} requests, at most {REQUESTS_MAX:,}: reduce devices, hours or the rate")


def pack_ids(*parts: NDArray[np.int64] | int) -> NDArray[np.int64]:
    """Pack up to three integers or arrays into unique 63-bit IDs. Raises `InvalidValue` if a part is out of range."""
    packed = np.asarray(parts[0], np.int64)
    bits = 63 - _PART_BITS * (len(parts) - 1)
    for part, limit in zip(parts, (2**bits, *[2**_PART_BITS] * (len(parts) - 1)), strict=True):
        if np.size(part) and not 0 <= np.min(part) <= np.max(part) < limit:
            raise InvalidValue(f"more than {limit:,} items of one kind would cause ID collisions. Shrink the workload.")
    for part in parts[1:]:
        packed = packed * 2**_PART_BITS + part
    return packed
