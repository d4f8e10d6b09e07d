"""A device's disk in memory, with the device's size and speed; the least recently used entry goes first."""

from __future__ import annotations

import asyncio
import struct
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator

from ...protocol.keys import DIGEST_BYTES
from ...protocol.payload import Label, read_label
from .devices import Device
from .links import Channel
from .modelled import Bodies

_BODY_AT = struct.Struct("<I")  # at byte 16 of a payload


class Held:
    """Payloads by key whose bodies are shared."""

    def __init__(self, bodies: Bodies) -> None:
        self._bodies = bodies
        self._parts: OrderedDict[bytes, tuple[bytes, bytes]] = OrderedDict()
        self._encoders: Counter[bytes] = Counter()
        self.used_bytes = 0

    def __len__(self) -> int:
        return len(self._parts)

    def __contains__(self, key: object) -> bool:
        return key in self._parts

    def __iter__(self) -> Iterator[bytes]:
        return iter(tuple(self._parts))

    def get(self, key: bytes) -> bytes | None:
        """The bytes of `key`; counts as a use."""
        parts = self._parts.get(key)
        if parts is None:
            return None
        self.touch(key)
        return b"".join(parts)

    def label_of(self, key: bytes) -> Label | None:
        parts = self._parts.get(key)
        return None if parts is None else read_label(parts[0])

    def touch(self, key: bytes) -> None:
        """Count a use of `key`, if it is held."""
        if key in self._parts:
            self._parts.move_to_end(key)

    def put(self, key: bytes, data: memoryview) -> None:
        """Hold `data` under `key`."""
        self.remove(key)
        self._parts[key] = self._bodies.split(data, _BODY_AT.unpack_from(data, 16)[0])
        self._encoders[key[DIGEST_BYTES:]] += 1
        self.used_bytes += len(data)

    def remove(self, key: bytes) -> bool:
        """Forget `key`, and return whether it was there."""
        parts = self._parts.pop(key, None)
        self.used_bytes -= sum(map(len, parts or ()))
        self._encoders[key[DIGEST_BYTES:]] -= parts is not None
        return parts is not None

    def count_of(self, encoder: bytes) -> int:
        """The number of entries of an encoder, by the digest of its identity."""
        return self._encoders[encoder]

    def remove_oldest(self) -> bytes:
        """Forget the least recently used entry, and return its key."""
        oldest = next(iter(self._parts))
        self.remove(oldest)
        return oldest

    def keys_of_image(self, digest: bytes) -> list[bytes]:
        """The keys of the image."""
        return [key for key in self._parts if key[:DIGEST_BYTES] == digest]


class ModelledDisk:
    """A node's disk (`tier.DiskTier`). It outlives the node, and evicts the least recently used entry."""

    def __init__(self, capacity_bytes: int, device: Device, bodies: Bodies) -> None:
        self.capacity_bytes = capacity_bytes
        self.queued_bytes = 0
        self.evictions = 0
        self.written_bytes = 0
        self.trouble: str | None = None
        self.on_drop: Callable[[bytes], None] | None = None
        self._held = Held(bodies)
        self._device = device
        self._reading = Channel(device.disk_read_bytes_per_s)
        self._writing = Channel(device.disk_write_bytes_per_s)

    @property
    def used_bytes(self) -> int:
        """Bytes of its entries."""
        return self._held.used_bytes

    @property
    def file_bytes(self) -> int:
        """Bytes of its entries: this disk has no files."""
        return self._held.used_bytes

    def __len__(self) -> int:
        return len(self._held)

    def __contains__(self, key: object) -> bool:
        return key in self._held

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._held)

    def count_of(self, encoder: bytes) -> int:
        """The number of entries of an encoder, by the digest of its identity."""
        return self._held.count_of(encoder)

    def keys_of_image(self, digest: bytes) -> list[bytes]:
        """The keys of the image."""
        return self._held.keys_of_image(digest)

    def label_of(self, key: bytes) -> Label | None:
        return self._held.label_of(key)

    async def get(self, key: bytes) -> bytes | None:
        """The bytes of `key`, after the time of a seek and a read."""
        data = self._held.get(key)
        if data is None:
            return None
        now = asyncio.get_running_loop().time()
        await asyncio.sleep(self._device.disk_seek_s + self._reading.carry(now, len(data)) - now)
        return data

    def put(self, key: bytes, data: memoryview) -> bool:
        """Take `data` now, and write it in the background."""
        size = len(data)
        if size > self.capacity_bytes:
            return False
        self._held.put(key, data)
        while self._held.used_bytes > self.capacity_bytes:
            gone = self._held.remove_oldest()
            self.evictions += 1
            if self.on_drop is not None:
                self.on_drop(gone)
        self.queued_bytes += size
        self.written_bytes += size
        loop = asyncio.get_running_loop()
        loop.call_at(self._writing.carry(loop.time(), size), self._was_written, size)
        return True

    def _was_written(self, size: int) -> None:
        self.queued_bytes -= size

    def remove(self, key: bytes) -> bool:
        """Forget `key`."""
        return self._held.remove(key)

    def remove_image(self, digest: bytes) -> int:
        """Forget every key of an image."""
        return sum(self._held.remove(key) for key in self._held.keys_of_image(digest))

    async def ready(self) -> None:
        """Return at once: the contents are known."""

    def touch(self, key: bytes) -> None:
        """Count a use of `key`."""
        self._held.touch(key)

    def by_worth(self) -> list[bytes]:
        """The keys, the latest use first."""
        return list(self._held)[::-1]

    def uses(self) -> Iterator[bytes]:
        """The keys, the oldest use first."""
        return iter(list(self._held))

    async def flush(self, key: bytes | None = None) -> bool:
        """Wait until everything is written."""
        loop = asyncio.get_running_loop()
        await asyncio.sleep(self._writing.carry(loop.time(), 0) - loop.time() if self.queued_bytes else 0)
        return key is None or key in self._held

    async def close(self) -> None:
        """Do nothing: there are no files or threads."""
