"""Reads from a tier below memory: equal ones share an answer, and each has a bounded wait."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Generic, TypeVar

from ...common.tasks import Tasks
from ...protocol import payload as payloads
from ...protocol.errors import CorruptPayload
from ...protocol.keys import DIGEST_BYTES

if TYPE_CHECKING:
    from ...protocol.payload import Payload
    from .tier import Tier

# Each tier has its own places, so that a cloud that hangs takes none of the disk's. 16 reads keep the disk of an edge
# device busy, and a WAN of 20 ms and 1 Gbit/s has 16 payloads of 151 KB in flight.
READS_MAX = 16
# With so many ahead of it a caller is sent elsewhere: it would get no faster answer here.
READS_WAITING_MAX = 256

_TierT = TypeVar("_TierT", bound="Tier", covariant=True)
# Takes what was read and the seconds that it took; returns what to answer.
Promote = Callable[["Payload", float], "Payload"]


@dataclass(slots=True)
class TierCounters:
    """How reads from and writes to one tier below memory ended; the counts only grow."""

    hits: int = 0
    """Reads that gave a good payload and promoted it to memory; a shared read counts once."""
    misses: int = 0
    corrupt: int = 0
    """Reads that gave damaged bytes or another payload; those were removed."""
    failures: int = 0
    """Reads that failed with an error."""
    late: int = 0
    """Callers that gave up waiting for a read."""
    shed: int = 0
    """Reads refused because too many waited."""
    puts: int = 0
    """Payloads passed to the tier when they came to this node."""
    demotions: int = 0
    """Payloads passed to the tier when memory evicted them; most are there already."""
    dropped: int = 0
    """Payloads that the tier refused, or that were not passed because too many bytes waited."""
    bytes_in: int = 0
    bytes_out: int = 0


class LowerTier(Generic[_TierT]):
    """A tier below memory, its reads under way, and its counters."""

    def __init__(self, tier: _TierT, is_wanted: Callable[[Payload], bool]) -> None:
        self.tier = tier
        self.counters = TierCounters()
        self.on_unwanted: Callable[[Payload], object] = lambda payload: tier.remove(payload.key.packed)
        """Called with each payload that was read but may not be served."""
        self._is_wanted = is_wanted
        self._places = asyncio.Semaphore(READS_MAX)
        self._reads: dict[bytes, asyncio.Task[Payload | None]] = {}
        self._tasks: Tasks[Payload | None] = Tasks()

    async def get(self, key: bytes, timeout_s: float, promote: Promote) -> Payload | None:
        """The checked payload of `key`, or None. Callers that want the same key at once share one read."""
        task = self._reads.get(key)
        if task is None:
            if len(self._tasks) >= READS_WAITING_MAX:
                self.counters.shed += 1
                return None
            task = self._reads[key] = self._tasks.start(self._read(key, promote))
        done, _ = await asyncio.wait({task}, timeout=timeout_s)
        if not done:
            self.counters.late += 1
            return None
        payload = None if task.cancelled() else task.result()
        # A write may have arrived between the end of the read and this task's wakeup.
        return payload if payload is not None and self._is_wanted(payload) else None

    async def _read(self, key: bytes, promote: Promote) -> Payload | None:
        me = asyncio.current_task()
        now = asyncio.get_running_loop().time
        counters, started = self.counters, now()
        try:
            async with self._places:
                data = await self.tier.get(key)
            if data is None or self._reads.get(key) is not me:  # forgotten or replaced meanwhile
                counters.misses += 1
                return None
            payload = payloads.parse(data, key)
        except CorruptPayload:
            counters.corrupt += 1
            self.tier.remove(key)
            return None
        except OSError:
            counters.failures += 1
            return None
        finally:
            if self._reads.get(key) is me:
                del self._reads[key]
        if not self._is_wanted(payload):
            counters.misses += 1
            self.on_unwanted(payload)
            return None
        counters.hits += 1
        counters.bytes_out += payload.nbytes
        return promote(payload, now() - started)

    def is_late(self, key: bytes) -> bool:
        """Whether `get` gave up waiting for `key`, so that its None does not mean that the tier lacks it."""
        return key in self._reads or (len(self._tasks) >= READS_WAITING_MAX and key in self.tier)

    @property
    def reads(self) -> int:
        """Reads under way or waiting for a place."""
        return len(self._tasks)

    def forget_reads(self, name: bytes) -> None:
        """Let reads of `name`, a key, an image or b"" for all, answer nothing: their result is out of date."""
        if name in self._reads:
            del self._reads[name]
        elif len(name) <= DIGEST_BYTES:
            for key in [key for key in self._reads if key.startswith(name)]:
                del self._reads[key]

    async def close(self) -> None:
        """End the reads, and close the tier."""
        await self._tasks.close()
        await self.tier.close()
