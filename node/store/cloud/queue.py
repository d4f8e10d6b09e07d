"""Writes that wait for the cloud. Pure.

    put, remove …    what the node does to its features; a later write of a key replaces an earlier one
    take             what to write next: removals first, and never two writes at once that touch the same key
    done, failed     the result; failed writes wait again, but a put that fails while others succeed only a few times
    refused          the cloud does not permit the write; another attempt would not help

Bounded: puts by their bytes, removals by their number. If puts come faster than they go, because the uplink is slow or
the cloud is down, the oldest is dropped. A user's put or delete is then retried from the outbox
(`placement/cloud_repair.py`). A cache fill only loses its copy in the cloud.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from enum import StrEnum

from ....protocol.keys import DIGEST_BYTES, PACKED_KEY_BYTES
from ....protocol.payload import read_label

# 200 payloads of 151 KB: 13 minutes of a camera that sees a new scene every 4 s.
PUTS_BYTES_MAX = 32 * 1024 * 1024
PUTS_MEMORY_SHARE = 1 / 8
REMOVALS_MAX = 16_384
REMOVALS_TOGETHER_MAX = 500  # an object store takes 1,000 in one request, and each may be two objects
PUT_ATTEMPTS_MAX = 4


class Kind(StrEnum):
    """The kind of a write."""

    PUT = "put"
    REMOVE = "remove"
    REMOVE_IMAGE = "remove image"
    REMOVE_ENCODER = "remove encoder"


@dataclass(slots=True, eq=False)
class Write:
    """One change of `name`: a packed key, or the digest of an image or of an encoder's identity."""

    kind: Kind
    name: bytes
    data: memoryview | None = None
    since: float = 0.0
    """When the node got the data of a put."""
    must_replace: bool = False
    """Whether an older payload in the cloud would be wrong, not merely old."""
    attempts: int = 0
    stamp: int = 0
    """The stamp of the put or delete that this change carries out, or 0."""

    @property
    def nbytes(self) -> int:
        """Bytes of the payload."""
        return len(self.data) if self.data is not None else 0

    def touches(self, other: Write) -> bool:
        """Whether these two must keep their order."""
        return _covers(self, other) or _covers(other, self)


def puts_bytes_max(memory_bytes: int) -> int:
    """The bound on waiting puts for a node with `memory_bytes` of features: the queue takes extra memory."""
    return min(PUTS_BYTES_MAX, int(memory_bytes * PUTS_MEMORY_SHARE))


class WriteQueue:
    """Writes that wait or are under way."""

    def __init__(self, puts_bytes_max: int = PUTS_BYTES_MAX, removals_max: int = REMOVALS_MAX) -> None:
        self.dropped_puts = 0
        self.dropped_removals = 0
        self.queued_bytes = 0
        self._puts_bytes_max = puts_bytes_max
        self._removals_max = removals_max
        self._puts: OrderedDict[bytes, Write] = OrderedDict()
        self._removals: OrderedDict[tuple[Kind, bytes], Write] = OrderedDict()
        self._under_way: list[Write] = []
        self._together = REMOVALS_TOGETHER_MAX

    def __len__(self) -> int:
        return len(self._puts) + len(self._removals) + len(self._under_way)

    # -- for the node -------------------------------------------------------------------------------------------

    def put(self, key: bytes, data: memoryview, now: float, *, must_replace: bool) -> bool:
        """Write `data`, given at `now`, under `key` later; False if it is larger than the whole queue."""
        self._forget_put(key)
        self._removals.pop((Kind.REMOVE, key), None)
        write = Write(Kind.PUT, key, data, now, must_replace, stamp=read_label(data).stamp)
        if write.nbytes > self._puts_bytes_max:
            self._drop(write)
            return False
        self._puts[key] = write
        self.queued_bytes += write.nbytes
        while self.queued_bytes > self._puts_bytes_max and self._puts:
            self._drop(self._forget_put(next(iter(self._puts))))
        return key in self._puts

    def remove(self, kind: Kind, name: bytes, stamp: int = 0) -> Write:
        """Remove what `name` covers, waiting puts included."""
        write = Write(kind, name, stamp=stamp)
        self._forget_puts(write)
        self._removals.pop((kind, name), None)
        self._removals[kind, name] = write
        self._bound_removals()
        return write

    def withdraw(self, name: bytes) -> None:
        """Cancel waiting puts whose keys start with `name`. A put in flight is removed once it has been written."""
        for key in [name] if len(name) == PACKED_KEY_BYTES else [key for key in self._puts if key.startswith(name)]:
            self._forget_put(key)
        for write in self._under_way:
            if write.kind is Kind.PUT and write.name.startswith(name):
                self.remove(Kind.REMOVE, write.name)

    def pending(self, key: bytes) -> Write | None:
        """The write that decides what becomes of `key`; None if no write here touches it."""
        if (put := self._puts.get(key)) is not None:
            return put
        for slot in _covering(key):
            if (removal := self._removals.get(slot)) is not None:
                return removal
        asked = Write(Kind.REMOVE, key)
        return next((write for write in self._under_way if write.touches(asked)), None)

    # -- for the writers ----------------------------------------------------------------------------------------

    def take(self) -> list[Write]:
        """Take the next work: removals of some keys, or one other write; empty if there is none."""
        taken: list[Write] = []
        for write in self._removals.values():
            if any(write.touches(other) for other in self._under_way):
                continue
            if write.kind is Kind.REMOVE:
                taken.append(write)
            elif not taken:
                taken = [write]
                break
            if len(taken) >= self._together:
                break
        for write in taken:
            del self._removals[write.kind, write.name]
        if not taken and (put := next(self._free_puts(), None)) is not None:
            del self._puts[put.name]
            taken = [put]
        self._under_way += taken
        return taken

    def done(self, writes: list[Write]) -> None:
        """These writes are finished, or no longer needed."""
        self._together = min(2 * self._together, REMOVALS_TOGETHER_MAX)
        for write in writes:
            self._under_way.remove(write)
            self.queued_bytes -= write.nbytes

    def refused(self, writes: list[Write]) -> None:
        """The cloud does not permit these writes: drop them."""
        for write in writes:
            self._under_way.remove(write)
            if write.kind is Kind.PUT:
                self.queued_bytes -= write.nbytes
                self._drop(write, is_final=True)
            else:
                self.dropped_removals += 1

    def failed(self, writes: list[Write], *, is_out: bool = False) -> None:
        """These writes failed: they wait again, ahead of all others, except for a put after its last attempt.

        `is_out`: all other writes fail too. Then no put is given up, and another write is tried next: the cloud may
        refuse only this one. Of removals fewer go together next: on a slow uplink, many take longer than a write may.
        """
        self._together = max(1, len(writes) // 4)
        for write in reversed(writes):
            self._under_way.remove(write)
            write.attempts += not is_out
            if write.kind is not Kind.PUT:
                if not (write.kind is Kind.REMOVE and write.name in self._puts):
                    self._removals.setdefault((write.kind, write.name), write)
                    self._removals.move_to_end((write.kind, write.name), last=False)
                    self._bound_removals()
                continue
            is_overtaken = write.name in self._puts or any(slot in self._removals for slot in _covering(write.name))
            if is_overtaken or write.attempts >= PUT_ATTEMPTS_MAX:
                self.queued_bytes -= write.nbytes
                if not is_overtaken:
                    self._drop(write)
            else:
                self._puts[write.name] = write
                self._puts.move_to_end(write.name, last=is_out)

    def check(self) -> None:
        """Assert that the bookkeeping agrees with the contents."""
        held = [*self._puts.values(), *self._under_way]
        assert self.queued_bytes == sum(write.nbytes for write in held), (self.queued_bytes, held)
        assert len(self._removals) <= self._removals_max
        for at, write in enumerate(self._under_way):
            assert not any(write.touches(other) for other in self._under_way[at + 1 :])

    # -- inside -------------------------------------------------------------------------------------------------

    def _free_puts(self) -> Iterator[Write]:
        """The puts that need not wait for another write."""
        for put in self._puts.values():
            is_free = not any(put.touches(other) for other in self._under_way)
            if is_free and not any(slot in self._removals for slot in _covering(put.name)):
                yield put

    def _forget_put(self, key: bytes) -> Write | None:
        write = self._puts.pop(key, None)
        if write is not None:
            self.queued_bytes -= write.nbytes
        return write

    def _forget_puts(self, removal: Write) -> None:
        covered = [removal.name] if removal.kind is Kind.REMOVE else list(self._puts)
        for key in covered:
            if key in self._puts and _covers(removal, self._puts[key]):
                self._forget_put(key)

    def _bound_removals(self) -> None:
        while len(self._removals) > self._removals_max:
            self._removals.popitem(last=False)
            self.dropped_removals += 1

    def _drop(self, write: Write | None, *, is_final: bool = False) -> None:
        """Give up a put. Unless that `is_final`, it stays in the node's outbox and is retried from there."""
        assert write is not None
        self.dropped_puts += 1
        if write.must_replace:  # better no payload than an outdated one
            self.remove(Kind.REMOVE, write.name, write.stamp if is_final else 0)


def _covers(removal: Write, write: Write) -> bool:
    """Whether `removal` removes the target of `write`; a put covers its own key."""
    match removal.kind:
        case Kind.REMOVE_IMAGE:
            return write.name[:DIGEST_BYTES] == removal.name and write.kind is not Kind.REMOVE_ENCODER
        case Kind.REMOVE_ENCODER:
            return write.name[-DIGEST_BYTES:] == removal.name and write.kind is not Kind.REMOVE_IMAGE
    return write.name == removal.name and len(write.name) == PACKED_KEY_BYTES


def _covering(key: bytes) -> tuple[tuple[Kind, bytes], ...]:
    """All removals that would cover `key`."""
    return (
        (Kind.REMOVE, key),
        (Kind.REMOVE_IMAGE, key[:DIGEST_BYTES]),
        (Kind.REMOVE_ENCODER, key[DIGEST_BYTES:]),
    )
