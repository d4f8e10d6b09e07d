"""A simulated object store behind a site's uplink, with latency, pricing and outages."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from ...protocol.payload import EntryVersion
from .disk import PayloadTable
from .links import PACKET_BYTES, AccessLink, Link, NetworkPath
from .modeled import BodyPool

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity

# TCP slow start: an idle connection restarts with ten packets and doubles them each round trip (RFC 6928, RFC 9293).
_INITIAL_WINDOW_BYTES = 10 * PACKET_BYTES


@dataclass(frozen=True, slots=True)
class CloudService:
    """The latencies and prices of a cloud object store and a cloud inference service."""

    first_byte_s: tuple[float, float] = (0.1, 0.2)
    """The range of the uniformly distributed time to first byte. Amazon S3 quotes 100 to 200 ms for small objects."""
    encode_s: float = 0.02
    """The estimated time per image on a shared GPU, including queueing."""
    price_per_get: float = 0.4e-6
    """In USD: Amazon S3 Standard, us-east-1."""
    price_per_put: float = 5e-6
    price_per_byte_out: float = 0.09e-9
    price_per_encode: float = 10e-6
    """An estimate: a small, partly utilized GPU costs USD 0.50 per hour and encodes 50,000 images in that time."""


class Site:
    """The uplink and object store that all devices at one location share."""

    def __init__(self, uplink: Link, service: CloudService, bodies: BodyPool, seed: object) -> None:
        self.uplink = uplink
        self.service = service
        self.gets = 0
        self.puts = 0
        self.bytes_up = 0
        self.bytes_down = 0
        self._objects = PayloadTable(bodies)
        self._rng = random.Random(f"{seed}:cloud")
        access, data_center = AccessLink(uplink), AccessLink(_DATA_CENTER)
        self._up, self._down = NetworkPath(access, data_center, self._rng), NetworkPath(data_center, access, self._rng)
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

    def store_cost_usd(self) -> float:
        """Return the object store's request and egress charges so far, in USD."""
        return (
            self.gets * self.service.price_per_get
            + self.puts * self.service.price_per_put
            + self.bytes_down * self.service.price_per_byte_out
        )

    async def get(self, key: bytes) -> bytes | None:
        """Download an object with simulated latency. Return None if it does not exist."""
        await self._is_reachable.wait()
        loop = asyncio.get_running_loop()
        self.gets += 1
        await asyncio.sleep(self._up.transmit(loop.time(), 600) - loop.time())  # The headers of a signed request.
        await asyncio.sleep(self._rng.uniform(*self.service.first_byte_s))
        data = self._objects.get(key)
        size = len(data) if data is not None else 0
        self.bytes_up += 600
        self.bytes_down += size + 600
        arrives_at = self._down.transmit(loop.time(), size + 600)
        stall_s = slow_start_s(size, self.uplink.down_bytes_per_s, self.uplink.round_trip_s)
        await asyncio.sleep(arrives_at + stall_s - loop.time())
        return data

    async def has(self, key: bytes) -> bool:
        """Return whether an object exists, after the latency of one request."""
        await self._is_reachable.wait()
        loop = asyncio.get_running_loop()
        self.gets += 1
        self.bytes_up += 600
        self.bytes_down += 600
        await asyncio.sleep(self._up.transmit(loop.time(), 600) - loop.time())
        await asyncio.sleep(self._rng.uniform(*self.service.first_byte_s))
        exists = key in self._objects
        await asyncio.sleep(self._down.transmit(loop.time(), 600) - loop.time())
        return exists

    async def put(self, key: bytes, data: memoryview) -> None:
        """Store an object after the simulated upload time."""
        await self._is_reachable.wait()
        loop = asyncio.get_running_loop()
        self.puts += 1
        self.bytes_up += len(data) + 600
        await asyncio.sleep(self._up.transmit(loop.time(), len(data) + 600) - loop.time())
        self._objects.put(key, data)

    async def has_encoder(self, encoder: bytes) -> bool:
        """Return whether any object belongs to `encoder`, after the latency of one request."""
        await self.has(encoder)
        return self._objects.count_of(encoder) > 0

    def remove(self, key: bytes) -> bool:
        """Delete an object and return whether it existed."""
        return self._objects.remove(key)

    def remove_image(self, digest: bytes) -> int:
        """Delete all objects for an image digest and return how many there were."""
        return sum(self._objects.remove(key) for key in self._objects.keys_of_image(digest))

    def remove_encoder(self, encoder: bytes) -> int:
        """Delete all objects for an encoder digest and return how many there were."""
        return sum(self._objects.remove(key) for key in list(self._objects) if key.endswith(encoder))


class SiteRemote:
    """Adapts a `Site` to the backend interface of a node's cloud tier."""

    def __init__(self, site: Site) -> None:
        self._site = site

    def is_known_present(self, key: bytes) -> bool:
        """Return False: nothing is known without a request, because other nodes also write to the store."""
        return False

    async def get(self, key: bytes) -> bytes | None:
        """Download the payload for `key`, or return None if there is none."""
        return await self._site.get(key)

    async def has(self, key: bytes) -> bool:
        """Return whether `key` exists, at the cost of one small request."""
        return await self._site.has(key)

    async def encoders(self) -> list[EncoderIdentity]:
        """Return an empty list, because simulated nodes never need the store's encoders."""
        return []

    async def has_encoder(self, encoder: bytes) -> bool:
        """Return whether the store has features from `encoder`, at the cost of one small request."""
        return await self._site.has_encoder(encoder)

    async def put(self, key: bytes, data: memoryview, age_s: float, *, must_replace: bool) -> bool:
        """Upload `data` if `key` is absent or must be replaced, and return whether it was uploaded."""
        if not must_replace and await self._site.has(key):
            return False
        await self._site.put(key, data)
        return True

    async def remove(self, keys: Sequence[bytes]) -> int:
        """Delete `keys` and return how many existed."""
        return sum(self._site.remove(key) for key in keys)

    async def remove_image(self, digest: bytes) -> int:
        """Delete all objects for an image digest and return how many there were."""
        return self._site.remove_image(digest)

    async def remove_encoder(self, encoder: bytes) -> int:
        """Delete all objects for an encoder digest and return how many there were."""
        return self._site.remove_encoder(encoder)

    async def remove_shadowed(self, key: bytes, current: memoryview) -> None:
        """Do nothing, because there is only one entry per key."""

    async def purge(self, encoder: bytes, is_obsolete: Callable[[EntryVersion], bool]) -> int:
        """Delete all objects of a cleared encoder and return the count. Expiry is not modeled."""
        return await self.remove_encoder(encoder) if is_obsolete(EntryVersion()) else 0

    async def close(self) -> None:
        """Do nothing: callers wait for all requests."""


def slow_start_s(size: int, bytes_per_s: float, round_trip_s: float) -> float:
    """Return the time that TCP slow start adds to a transfer of `size` bytes.

    The sender stalls for acknowledgments, and its window doubles each round trip until it saturates the link.
    """
    window, waits_s = _INITIAL_WINDOW_BYTES, 0.0
    while size > window and window < bytes_per_s * round_trip_s:
        waits_s += round_trip_s - window / bytes_per_s
        size -= window
        window *= 2
    return waits_s


# Much faster than any uplink and close to the backbone, so only the uplink contributes delay.
_DATA_CENTER = Link("data center", 0.0, 0.0, 10e9, 10e9, 0.0, False, 0.0, 0.0, 0.0, "never the bottleneck")
