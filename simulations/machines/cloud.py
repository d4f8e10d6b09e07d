"""A cloud in memory: an object store behind a site's uplink, with latency, price and outages."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ...protocol.payload import Label
from .disk import Held
from .links import PACKET_BYTES, Access, Link, Path
from .modelled import Bodies

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity

# After a pause a connection starts with ten packets, and doubles them each round trip (RFC 6928, RFC 9293).
_FIRST_WINDOW_BYTES = 10 * PACKET_BYTES


@dataclass(frozen=True, slots=True)
class CloudService:
    """An object store, and an encoder for devices that send their images instead."""

    first_byte_s: tuple[float, float] = (0.1, 0.2)
    """Seconds from a request's arrival, anything between: Amazon S3 says 100 to 200 ms for small objects."""
    encode_s: float = 0.02
    """Seconds per image on a shared GPU with its queue; estimated."""
    price_per_get: float = 0.4e-6
    """In USD: Amazon S3 Standard, us-east-1."""
    price_per_put: float = 5e-6
    price_per_byte_out: float = 0.09e-9
    price_per_encode: float = 10e-6
    """Estimated: an hour of a small GPU at USD 0.5 for 50,000 images, since it is never fully used."""


class Site:
    """A place whose devices share one uplink to the cloud."""

    def __init__(self, uplink: Link, service: CloudService, bodies: Bodies, seed: object) -> None:
        self.uplink = uplink
        self.service = service
        self.gets = 0
        self.puts = 0
        self.bytes_up = 0
        self.bytes_down = 0
        self._objects = Held(bodies)
        self._rng = random.Random(f"{seed}:cloud")
        access, middle = Access(uplink), Access(_DATA_CENTRE)
        self._up, self._down = Path(access, middle, self._rng), Path(middle, access, self._rng)
        self._is_reachable = asyncio.Event()
        self._is_reachable.set()

    def cut(self) -> None:
        """Make the cloud unreachable: requests hang."""
        self._is_reachable.clear()

    def heal(self) -> None:
        """Make the cloud reachable again."""
        self._is_reachable.set()

    def __contains__(self, key: object) -> bool:
        return key in self._objects

    def store_price(self) -> float:
        """The cost of the store so far, in USD: its requests, and bytes that leave it."""
        return (
            self.gets * self.service.price_per_get
            + self.puts * self.service.price_per_put
            + self.bytes_down * self.service.price_per_byte_out
        )

    async def get(self, key: bytes) -> bytes | None:
        """The object's bytes, or None; takes the time of both ways."""
        await self._is_reachable.wait()
        loop = asyncio.get_running_loop()
        self.gets += 1
        await asyncio.sleep(self._up.carry(loop.time(), 600) - loop.time())  # the headers of a signed request
        await asyncio.sleep(self._rng.uniform(*self.service.first_byte_s))
        data = self._objects.get(key)
        size = len(data) if data is not None else 0
        self.bytes_up += 600
        self.bytes_down += size + 600
        arrives = self._down.carry(loop.time(), size + 600)
        stands_still_s = slow_start_s(size, self.uplink.down_bytes_per_s, self.uplink.round_trip_s)
        await asyncio.sleep(arrives + stands_still_s - loop.time())
        return data

    async def has(self, key: bytes) -> bool:
        """Whether there is an object; takes the time of a request."""
        await self._is_reachable.wait()
        loop = asyncio.get_running_loop()
        self.gets += 1
        self.bytes_up += 600
        self.bytes_down += 600
        await asyncio.sleep(self._up.carry(loop.time(), 600) - loop.time())
        await asyncio.sleep(self._rng.uniform(*self.service.first_byte_s))
        is_there = key in self._objects
        await asyncio.sleep(self._down.carry(loop.time(), 600) - loop.time())
        return is_there

    async def put(self, key: bytes, data: memoryview) -> None:
        """Store an object; takes the time of the upload."""
        await self._is_reachable.wait()
        loop = asyncio.get_running_loop()
        self.puts += 1
        self.bytes_up += len(data) + 600
        await asyncio.sleep(self._up.carry(loop.time(), len(data) + 600) - loop.time())
        self._objects.put(key, data)

    async def has_encoder(self, encoder: bytes) -> bool:
        """Whether there is an object of an encoder; takes the time of a request."""
        await self.has(encoder)
        return self._objects.count_of(encoder) > 0

    def remove(self, key: bytes) -> bool:
        """Forget an object."""
        return self._objects.remove(key)

    def remove_image(self, digest: bytes) -> int:
        """Forget every object of an image."""
        return sum(self._objects.remove(key) for key in self._objects.keys_of_image(digest))

    def remove_encoder(self, encoder: bytes) -> int:
        """Forget every object of an encoder."""
        return sum(self._objects.remove(key) for key in list(self._objects) if key.endswith(encoder))


class SiteRemote:
    """A site's cloud as the remote of a node's cloud tier (`store.cloud.Remote`)."""

    def __init__(self, site: Site) -> None:
        self._site = site

    def is_known(self, key: bytes) -> bool:
        """Always False: other nodes write to the site's cloud too."""
        return False

    async def get(self, key: bytes) -> bytes | None:
        """The bytes of `key`."""
        return await self._site.get(key)

    async def has(self, key: bytes) -> bool:
        """Whether `key` is there, for the price of a small request."""
        return await self._site.has(key)

    async def encoders(self) -> list[EncoderIdentity]:
        """Always empty: no simulated node needs the list."""
        return []

    async def has_encoder(self, encoder: bytes) -> bool:
        """Whether the cloud has features of an encoder, for the price of a small request."""
        return await self._site.has_encoder(encoder)

    async def put(self, key: bytes, data: memoryview, age_s: float, *, must_replace: bool) -> bool:
        """Send the data, unless it is there."""
        if not must_replace and await self._site.has(key):
            return False
        await self._site.put(key, data)
        return True

    async def remove(self, keys: Sequence[bytes]) -> int:
        """Forget keys, and return the number found."""
        return sum(self._site.remove(key) for key in keys)

    async def remove_image(self, digest: bytes) -> int:
        """Forget every object of an image."""
        return self._site.remove_image(digest)

    async def remove_encoder(self, encoder: bytes) -> int:
        """Forget all objects of an encoder."""
        return self._site.remove_encoder(encoder)

    async def remove_shadowed(self, key: bytes, current: memoryview) -> None:
        """Do nothing, because there is only one entry per key."""

    async def purge(self, encoder: bytes, is_obsolete: Callable[[Label], bool]) -> int:
        """Remove all objects of a cleared encoder. Expiry is not modelled."""
        return await self.remove_encoder(encoder) if is_obsolete(Label()) else 0

    async def close(self) -> None:
        """Do nothing: callers wait for all requests."""


def slow_start_s(size: int, bytes_per_s: float, round_trip_s: float) -> float:
    """How long a sender stands still before the last of `size` bytes, waiting for acknowledgements.

    They double what it may have under way, until that fills the link.
    """
    window, waits_s = _FIRST_WINDOW_BYTES, 0.0
    while size > window and window < bytes_per_s * round_trip_s:
        waits_s += round_trip_s - window / bytes_per_s
        size -= window
        window *= 2
    return waits_s


# Far faster than any uplink, and so near the internet's middle that only the uplink's delay counts.
_DATA_CENTRE = Link("data centre", 0.0, 0.0, 10e9, 10e9, 0.0, False, 0.0, 0.0, 0.0, "never the bottleneck")
