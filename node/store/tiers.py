"""Joins a node's tiers into one store: used entries move up to memory, evicted ones down to disk.

    get              memory, at once: the only step of a hit on a busy node
    get_from_disk    a hit is checked, and promoted to memory
    get_from_cloud   a hit is checked, and promoted to memory and disk
    put              memory at once, the disk in the background; the cloud too if the features are new to the cluster

With a `SecondUse`, the disk gets only features that are requested again or come to this node again.

Each payload from a lower tier is checked whole (`protocol/payload.parse`, with the requested key): damaged bytes count
as a miss and are removed. Every error below memory is a miss as well.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, TypeVar

from ...protocol.keys import DIGEST_BYTES
from ..eviction.policy import NO_FACTS, Facts
from .lower_tier import LowerTier

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity
    from ...protocol.payload import Label, Payload
    from .memory.memory import MemoryStore
    from .second_use import SecondUse
    from .tier import Cloud, DiskTier, Tier

# Bounds of I/O under way: reads have places (lower_tier.py), and together the tiers keep at most this many bytes in
# memory for writing. A demotion beyond that is dropped: entries that come faster than they can be written are not worth
# delaying all other writes.
QUEUED_BYTES_MAX = 64 * 1024 * 1024

# Other requests get a turn after so many entries of a forgotten encoder: a disk of 1 TB may have six million.
REMOVED_TOGETHER = 500

# When the node stops it writes what only memory has, then what that evicted from disk, and so on.
DEMOTE_ROUNDS_MAX = 4

# Uses in memory are reported to the disk in batches of this size: about 2 ms of its policy.
USES_REPORTED_MAX = 1000
# More uses than that in a second wait; beyond so many, in 9 MB, the disk never hears of the oldest.
USES_WAITING_MAX = 65_536

# After a start each key on disk is a change; so many take the journal about 1 ms.
CHANGES_REPORTED_MAX = 500

# Longest wait for the disk. An SD card's garbage collection takes some 100 ms.
DISK_TIMEOUT_S = 0.5
CLOUD_TIMEOUT_S = 5.0

_T = TypeVar("_T")
_U = TypeVar("_U")


def count_of(memory: MemoryStore, disk: DiskTier | None, encoder: bytes) -> int:
    """`Tiers.count_of`, for parts of a node that are made before its `Tiers`."""
    return max(memory.count_of(encoder), disk.count_of(encoder) if disk is not None else 0)


def _each(hearers: Iterable[Callable[[bytes], None]], key: bytes) -> None:
    for hears in hearers:
        hears(key)


async def _in_time(question: Awaitable[_T], otherwise: _U) -> _T | _U:
    """The cloud's answer; `otherwise` if there is none in time."""
    try:
        async with asyncio.timeout(CLOUD_TIMEOUT_S):
            return await question
    except (OSError, TimeoutError):
        return otherwise


class Tiers:
    """Memory, and the disk and cloud if there are any. Payloads go by their packed keys."""

    def __init__(
        self,
        memory: MemoryStore,
        *,
        disk: DiskTier | None = None,
        cloud: Cloud | None = None,
        is_wanted: Callable[[Payload], bool] = lambda payload: True,
        is_wanted_from_cloud: Callable[[Payload], bool] | None = None,
        hour: Callable[[], int] | None = None,
        second_use: SecondUse | None = None,
    ) -> None:
        """`is_wanted` says whether a payload from a lower tier may still be answered, by its version and shape.

        `hour` gives the hour of the day, which memory's policy gets with each entry. `second_use` keeps features that
        are used only once from the disk.
        """
        self.memory = memory
        self._hour = hour
        self._second_use = second_use
        self.disk = LowerTier(disk, is_wanted) if disk is not None else None
        self.cloud = LowerTier(cloud, is_wanted_from_cloud or is_wanted) if cloud is not None else None
        self._cloud = cloud
        self._disk_opened = asyncio.Event()
        self._disk_opened.set()
        self._on_change: Callable[[bytes], None] | None = None
        self._used: dict[bytes, None] = {}  # used in memory since the last report to the disk
        # Bound once, so that a hit costs no more than in memory alone.
        self.get, self.peek, self.peek_many = memory.get, memory.peek, memory.peek_many
        if self.disk is not None:
            memory.on_evict = self._demote
            memory.uses.on_told = lambda keys: self._used.update(dict.fromkeys(keys))

    def report_changes(self, hears: Callable[[bytes], None]) -> None:
        """Call `hears`, beside those before it, from now on with each key that came or went, after the change."""
        if (before := self._on_change) is not None:
            hears = partial(_each, (before, hears))
        self._on_change = self.memory.on_change = hears
        if self.disk is not None:
            self.disk.tier.on_drop = hears

    @property
    def is_disk_open(self) -> bool:
        """False while the disk may be out of date: then it is written to, but answers nothing."""
        return self._disk_opened.is_set()

    def close_disk(self) -> None:
        """Let the disk answer nothing until `open_disk`."""
        self._disk_opened.clear()

    async def disk_opened(self, timeout_s: float) -> bool:
        """Wait until the disk answers; False if that takes longer than `timeout_s`."""
        try:
            await asyncio.wait_for(self._disk_opened.wait(), timeout_s)
        except TimeoutError:
            return False
        return True

    async def open_disk(self) -> None:
        """Let the disk answer from now on."""
        self._disk_opened.set()
        if self.disk is not None and self._on_change is not None:
            for number, key in enumerate(self.disk.tier):
                self._on_change(key)
                if number % CHANGES_REPORTED_MAX == 0:
                    await asyncio.sleep(0)

    @property
    def used_bytes(self) -> int:
        """Bytes of memory and disk that features take."""
        return self.memory.used_bytes + (self.disk.tier.used_bytes if self.disk is not None else 0)

    @property
    def capacity_bytes(self) -> int:
        """Bytes of memory and disk that features may take."""
        return self.memory.capacity_bytes + (self.disk.tier.capacity_bytes if self.disk is not None else 0)

    @property
    def lower(self) -> list[tuple[str, LowerTier[Tier]]]:
        """The existing tiers below memory by name, the nearest first."""
        return [(name, tier) for name, tier in (("disk", self.disk), ("cloud", self.cloud)) if tier is not None]

    @property
    def cloud_counters(self) -> Mapping[str, Any]:
        """The cloud tier's counters; empty without a cloud."""
        return self._cloud.counters() if self._cloud is not None else {}

    @property
    def cloud_state(self) -> str | None:
        """`ok`, or `degraded` while the cloud does not answer; None without a cloud."""
        if self._cloud is None:
            return None
        return "degraded" if self._cloud.is_degraded else "ok"

    def __contains__(self, key: bytes) -> bool:
        """Whether this device holds `key`."""
        return key in self.memory or self.is_on_disk(key)

    def is_on_disk(self, key: bytes) -> bool:
        """Whether to wait for `get_from_disk`."""
        return self.disk is not None and self.is_disk_open and key in self.disk.tier

    def label_of(self, key: bytes) -> Label | None:
        """Return the label of an entry in memory or on disk without any I/O, or None if there is no such entry."""
        if (held := self.memory.peek(key)) is not None:
            return held.label
        return None if self.disk is None else self.disk.tier.label_of(key)

    def is_unread(self, key: bytes) -> bool:
        """Whether the disk may have `key`, but has not opened yet or reads too slowly to say."""
        return self.disk is not None and (not self.is_disk_open or self.disk.is_late(key))

    def report_uses(self) -> None:
        """Report some uses in memory to the disk: entries hot here must not look cold there or after a restart.

        With a `SecondUse`, this is also when used entries are written to the disk.
        """
        self.memory.uses.tell()
        if self.disk is None or not self._used:
            return
        for key in list(islice(self._used, max(0, len(self._used) - USES_WAITING_MAX))):
            del self._used[key]
        used = list(islice(self._used, USES_REPORTED_MAX))
        for key in used:
            if self._second_use is not None and (held := self.memory.peek(key)) is not None:
                self._demote(held)
            del self._used[key]
            self.disk.tier.touch(key)

    # -- reads: up to memory ------------------------------------------------------------------------------------

    async def get_from_disk(
        self, key: bytes, timeout_s: float = DISK_TIMEOUT_S, facts: Facts = NO_FACTS
    ) -> Payload | None:
        """The payload of `key` from disk, promoted to memory; its policy gets the `facts`."""
        if self.disk is None or not self.is_on_disk(key):
            return None
        read = await self.disk.get(key, timeout_s, partial(self._promote_from_disk, facts))
        return read or self.memory.peek(key)  # A put cancels the read that it overtakes.

    async def get_from_cloud(
        self,
        key: bytes,
        timeout_s: float = CLOUD_TIMEOUT_S,
        *,
        instead_s: float | None = None,
        facts: Facts = NO_FACTS,
    ) -> Payload | None:
        """The payload of `key` from the cloud, promoted to memory and disk.

        A caller that could encode the image in `instead_s` gets None where encoding is likely to be faster.
        """
        if self.cloud is None or self._cloud is None or not self._cloud.pays(key, instead_s):
            return None
        return await self.cloud.get(key, timeout_s, partial(self._promote_from_cloud, facts))

    @property
    def cloud_miss_s(self) -> float:
        """The expected time until the cloud answers that it lacks a key; 0 without a cloud."""
        return self._cloud.miss_s if self._cloud is not None else 0.0

    def is_lacked_by_cloud(self, key: bytes) -> bool:
        """Whether the cloud has said lately that it lacks `key`; True without a cloud."""
        return self._cloud is None or self._cloud.lacks(key)

    async def is_in_cloud(self, key: bytes) -> bool | None:
        """Whether the cloud says that it has `key`; None if it does not answer."""
        if self._cloud is None or self._cloud.lacks(key):
            return False
        return await _in_time(self._cloud.has(key), None) if self._cloud.pays(key, None) else None

    async def may_be_in_cloud(self, encoder: bytes) -> bool:
        """Whether the cloud has features of an encoder, by the digest of its identity; True without a timely answer."""
        return self._cloud is not None and await _in_time(self._cloud.has_encoder(encoder), True)

    async def encoders_in_cloud(self) -> list[EncoderIdentity] | None:
        """The encoders whose features the cloud lists; None if it does not answer."""
        return [] if self._cloud is None else await _in_time(self._cloud.encoders(), None)

    def _promote_from_disk(self, facts: Facts, payload: Payload, took_s: float) -> Payload:
        self._used[payload.key.packed] = None
        if (newer := self.memory.peek(payload.key.packed)) is not None:
            return newer
        self._put_in_memory(payload, facts._replace(cost_ms=1000 * took_s))
        return payload

    def _promote_from_cloud(self, facts: Facts, payload: Payload, took_s: float) -> Payload:
        if (newer := self.memory.peek(payload.key.packed)) is not None:
            return newer
        self.put(payload, facts=facts._replace(cost_ms=1000 * took_s))
        return payload

    def _put_in_memory(self, payload: Payload, facts: Facts) -> bool:
        return self.memory.put(payload, facts if self._hour is None else facts._replace(hour=self._hour()))

    # -- writes: down to disk and cloud -------------------------------------------------------------------------

    def put(self, payload: Payload, *, is_new: bool = False, facts: Facts = NO_FACTS, is_durable: bool = False) -> bool:
        """Keep `payload` in memory, and write it to disk in the background; whether this device keeps it.

        `is_new`: the features are new to the cluster, made here or put by a user, so they also go to the cloud; nodes
        that get them from there or from a peer do not send them again. `is_durable`: they go to disk even if a
        `SecondUse` would keep them out. Memory's policy gets the `facts` (the cost of a miss, the requesting stream),
        and the hour.
        """
        key = payload.key.packed
        held = self.memory.peek(key)
        if held is not None and held.checksum == payload.checksum:
            self.memory.touch(key)  # the lower tiers have the same bytes already
            kept, is_written = True, self.is_on_disk(key) or self._second_use is not None
        else:
            kept = self._put_in_memory(payload, facts)
            is_written = kept and self._can_wait(key)
        if self.disk is not None and (is_durable or not is_written):
            self.disk.counters.puts += 1
            kept = self._write(self.disk, payload) or kept
        if self.cloud is not None and is_new:
            self.cloud.counters.puts += 1
            self._write(self.cloud, payload)
        return kept

    def _can_wait(self, key: bytes) -> bool:
        """Whether features of `key`, which just came to memory, go to disk only when they are used again."""
        if self._second_use is None or self._second_use.came(key):
            return False
        return self.disk is None or key not in self.disk.tier  # otherwise the disk would answer with old features

    def _demote(self, payload: Payload) -> None:
        """Write a payload that memory evicts to the disk if that lacks it; with a `SecondUse`, only if it was used."""
        assert self.disk is not None
        is_worth_it = self._second_use is None or payload.key.packed in self._used
        if is_worth_it and payload.key.packed not in self.disk.tier:
            self.disk.counters.demotions += 1
            # A copy: if the slot itself waited to be written, its eviction would free nothing, and another entry would
            # go.
            self._write(self.disk, payload.at(memoryview(bytes(payload.data))))

    async def demote_all(self, timeout_s: float) -> None:
        """Write what only memory has to disk before the node stops: hot entries are seldom evicted, so seldom there."""
        if self.disk is None:
            return
        self.report_uses()  # else these writes would evict what is hot
        if self._second_use is not None:
            while self._used:
                self.report_uses()
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                # Repeat, since each write may evict an entry that only memory has then. The disk's policy values
                # entries that come back soon after their eviction.
                for _ in range(DEMOTE_ROUNDS_MAX):
                    lost = [held for held in self.memory if held.key.packed not in self.disk.tier]
                    for payload in lost:
                        self._demote(payload)
                        self.disk.tier.touch(payload.key.packed)  # memory's policy kept it to the end
                        if self.disk.tier.queued_bytes > QUEUED_BYTES_MAX // 8:
                            await self.disk.tier.flush()
                    if not lost:
                        break
                    await self.disk.tier.flush()

    def _write(self, lower: LowerTier[Tier], payload: Payload) -> bool:
        queued = sum(below.tier.queued_bytes for _, below in self.lower)
        lower.forget_reads(payload.key.packed)
        # A payload larger than the bound may wait if it is the only one.
        if (queued and queued + payload.nbytes > QUEUED_BYTES_MAX) or not lower.tier.put(
            payload.key.packed, payload.data
        ):
            lower.tier.remove(payload.key.packed)  # the tier may have an older payload
            lower.counters.dropped += 1
            return False
        lower.counters.bytes_in += payload.nbytes
        if self._on_change is not None:
            self._on_change(payload.key.packed)
        return True

    async def flush(self, key: bytes | None = None) -> bool:
        """Wait until puts and removals are durable on disk; whether removals are, or `key` if given."""
        return self.disk is not None and await self.disk.tier.flush(key)

    # -- removals -----------------------------------------------------------------------------------------------

    def remove(self, key: bytes, reason: str = "forgotten") -> bool:
        """Forget `key` on this device, also in reads and writes under way; whether the device held it.

        The cloud is shared: the node that the user asked calls `remove_from_cloud`.
        """
        was_here = self.memory.remove(key, reason)
        if self.disk is not None:
            self.disk.forget_reads(key)
            was_here |= self.disk.tier.remove(key)
            if self._on_change is not None:
                self._on_change(key)
        self.withdraw(key)
        return was_here

    def remove_image(self, digest: bytes) -> int:
        """Forget every key of an image on this device, like `remove`; the number that it held."""
        gone = sum(self.remove(key) for key in self.keys_of_image(digest))
        if self.disk is not None:
            self.disk.forget_reads(digest)
            self.disk.tier.remove_image(digest)
        self.withdraw(digest)
        return gone

    def withdraw(self, name: bytes) -> None:
        """Cancel pending cloud reads and uploads of a key or an image."""
        if self.cloud is not None and self._cloud is not None:
            self.cloud.forget_reads(name)
            self._cloud.withdraw(name)

    def cancel_transfers(self) -> None:
        """Cancel all pending cloud reads and uploads."""
        self.withdraw(b"")

    async def remove_from_cloud(self, names: Sequence[bytes], timeout_s: float, stamp: int = 0) -> int:
        """Remove keys and images from the cloud, for all nodes; the number found within `timeout_s`."""
        return await self._cloud.remove_now(names, timeout_s, stamp) if self._cloud is not None else 0

    def count_of(self, encoder: bytes) -> int:
        """The number of an encoder's features in memory or on disk, whichever has more, by its identity's digest."""
        return count_of(self.memory, self.disk.tier if self.disk is not None else None, encoder)

    def keys_of_image(self, digest: bytes) -> list[bytes]:
        """Every key of the image `digest` on this device, of all encoders."""
        keys = dict.fromkeys(self.memory.keys_of_image(digest))
        if self.disk is not None:
            keys.update(dict.fromkeys(self.disk.tier.keys_of_image(digest)))
        return list(keys)

    def remove_outdated(self, is_current: Callable[[EncoderIdentity], bool], known: Sequence[EncoderIdentity]) -> int:
        """Forget the entries of outdated encoders; the number of entries removed.

        The disk knows encoders only by digest, so there it removes those of `known`; `is_wanted` stops the rest.
        """
        outdated = {identity.digest for identity in known if not is_current(identity)}
        stale = {payload.key.packed: None for payload in self.memory if not is_current(payload.key.encoder)}
        if self.disk is not None:
            stale.update((key, None) for key in self.disk.tier if key[DIGEST_BYTES:] in outdated)
        return sum(self.remove(key, "version") for key in stale)

    async def remove_encoder(self, encoder: bytes) -> int:
        """Forget all entries of an encoder, by the digest of its identity; the number that this device held."""
        gone = 0
        for number, key in enumerate([key for key in self.keys() if key[DIGEST_BYTES:] == encoder], start=1):
            gone += self.remove(key)
            if number % REMOVED_TOGETHER == 0:
                await asyncio.sleep(0)
        return gone

    # -- the whole store ----------------------------------------------------------------------------------------

    def keys(self) -> list[bytes]:
        """Every key on this device, those in memory first."""
        keys = {payload.key.packed: None for payload in self.memory}
        if self.disk is not None:
            keys.update(dict.fromkeys(self.disk.tier))
        return list(keys)

    def by_worth(self) -> list[bytes]:
        """Every key on this device, the most valuable first."""
        keys = dict.fromkeys(self.memory.by_worth())
        if self.disk is not None:
            keys.update(dict.fromkeys(self.disk.tier.by_worth()))
        return list(keys)

    async def read(self, key: bytes) -> Payload | None:
        """The payload of `key` from memory or disk; counts as no use, and promotes nothing."""
        if (held := self.memory.peek(key)) is not None or self.disk is None or key not in self.disk.tier:
            return held
        return await self.disk.get(key, DISK_TIMEOUT_S, lambda payload, took_s: payload)

    async def one_of_each(self) -> AsyncIterator[Payload]:
        """One payload per encoder on disk: after a restart, perhaps no other node knows that encoder."""
        seen: set[bytes] = set()
        for key in self.disk.tier if self.disk is not None else ():
            if key[DIGEST_BYTES:] not in seen and (payload := await self.read(key)) is not None:
                seen.add(key[DIGEST_BYTES:])
                yield payload

    async def close(self) -> None:
        """Write what waits, and close the tiers below memory."""
        for _, lower in self.lower:
            await lower.close()

    def check(self) -> None:
        """Assert that the bookkeeping agrees with the contents."""
        self.memory.check()
