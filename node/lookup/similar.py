"""Finds pictures like another one, among those whose features this node holds in memory and on disk.

Pictures are compared by the cosine of the means of their tokens. The first question about an encoder reads its features
one after another, and keeps the mean of each. Later questions read only what has come since.

A picture in a namespace is never found. Its key does not tell, but payloads do that may be found (`OpenKey`).
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ...common.tasks import Tasks, aside
from ...protocol.keys import DIGEST_BYTES
from .vectors import Vectors

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from ...protocol.payload import Payload
    from ..store.tiers import Tiers

# The means of each encoder take at most this share of the memory tier's capacity, beside it; the rest is left out.
VECTORS_SHARE = 1 / 16
# Encoders whose means are kept; one more takes the place of the one that was asked about the longest ago.
ENCODERS_MAX = 2
# Without a question for so long, all means are dropped.
IDLE_S = 600.0
# A question waits so long for features that must still be read, and is answered from the others.
READING_S = 10.0
# After computing means for so long, requests have their turn. A thread would delay them twice as much: it holds the
# interpreter's lock, and longest when the device is busy.
SLICE_S = 0.001
# Keys to look up in memory together, and features to read from the disk together: users' requests read there too.
LOOKED_TOGETHER, READS_TOGETHER = 64, 4
# Keys that may have come or gone between two questions; beyond, the next one reads everything again.
CHANGED_MAX = 65_536
_SETTLED_TOGETHER = 4096


@dataclass(frozen=True, slots=True)
class Similar:
    """Digests with their cosines, the nearest first; how many pictures were compared, and how many not read yet."""

    found: list[tuple[bytes, float]]
    compared: int
    unread: int
    asked: int = 0
    """How many other members were asked."""
    answered: int = 0


@dataclass(slots=True)
class _Known:
    """The means of one encoder's features, and the keys that are not read yet."""

    vectors: Vectors
    unread: dict[bytes, None] = field(default_factory=dict)
    is_listed: bool = False
    """Whether what was here at the first question has been read or is in `unread`."""
    changed: dict[bytes, bool] = field(default_factory=dict)
    """Keys that came or went, and whether memory has had them since: then their features may be new."""
    reading: asyncio.Task[None] | None = None
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held while the vectors change, and while a thread compares them."""


class Likeness:
    """Answers which pictures are like one, on one node."""

    def __init__(self, store: Tiers) -> None:
        self._store = store
        self._known: dict[bytes, _Known] = {}  # by the encoder's digest, the last one asked about at the end
        self._is_told = False
        self._tasks: Tasks[None] = Tasks()
        self._idle: asyncio.TimerHandle | None = None

    async def to(self, key: bytes, mean: NDArray[np.float32], count: int, patience_s: float = READING_S) -> Similar:
        """The `count` pictures on this node that are most like that of `key`, whose tokens have this `mean`."""
        encoder = key[DIGEST_BYTES:]
        if not self._store.count_of(encoder):
            return Similar([], 0, 0)
        known = self._of(encoder, len(mean))
        async with known.lock:
            await self._settle(known)
        if known.reading is None or known.reading.done():
            known.reading = self._tasks.start(self._read(encoder, known))
        await asyncio.wait({known.reading}, timeout=patience_s)
        async with known.lock:
            vectors = known.vectors
            found = await aside(vectors.nbytes, vectors.nearest, mean, count + 1)
        others = [(other[:DIGEST_BYTES], cosine) for other, cosine in found if other != key and other in self._store]
        return Similar(others[:count], len(vectors), len(known.unread))

    def _of(self, encoder: bytes, dim: int) -> _Known:
        """What is known of `encoder`."""
        if not self._is_told:
            self._store.report_changes(self._touch)
            self._is_told = True
        if self._idle is not None:
            self._idle.cancel()
        self._idle = asyncio.get_running_loop().call_later(IDLE_S, self._forget)
        known = self._known.get(encoder)
        if known is not None and known.vectors.dim != dim:
            self._drop(encoder)
            known = None
        self._known.pop(encoder, None)
        self._known[encoder] = known = known or _Known(Vectors(dim))
        while len(self._known) > ENCODERS_MAX:
            self._drop(next(iter(self._known)))
        return known

    def _keys_of(self, encoder: bytes) -> dict[bytes, None]:
        held = self._store.keys()
        return {key: None for key in held if key.endswith(encoder) and key in self._store}

    def _touch(self, key: bytes) -> None:
        """`key` may have come, gone, or moved to another tier."""
        if (known := self._known.get(key[DIGEST_BYTES:])) is None:
            return
        known.changed[key] = known.changed.get(key, False) or self._store.peek(key) is not None
        if len(known.changed) > CHANGED_MAX:
            self._drop(key[DIGEST_BYTES:])

    async def _settle(self, known: _Known) -> None:
        """Forget what has gone, and note what must be read."""
        changed, known.changed = known.changed, {}
        for number, (key, may_be_new) in enumerate(changed.items(), start=1):
            known.unread.pop(key, None)
            if may_be_new or key not in self._store:
                known.vectors.discard(key)
            if key in self._store and key not in known.vectors:
                known.unread[key] = None
            if number % _SETTLED_TOGETHER == 0:
                await asyncio.sleep(0)

    async def _read(self, encoder: bytes, known: _Known) -> None:
        """Read the features of which no mean is known."""
        if not known.is_listed:
            known.unread |= await asyncio.to_thread(self._keys_of, encoder)
            known.is_listed = True
        vectors_max = int(self._store.memory.capacity_bytes * VECTORS_SHARE / 4 / known.vectors.dim)
        late: list[bytes] = []
        now = asyncio.get_running_loop().time
        began = now()
        while known.unread and (room := vectors_max - len(known.vectors)) > 0:
            held = await self._some(known.unread, min(room, LOOKED_TOGETHER))
            for key, payload in held.items():
                mean = await aside(payload.nbytes, payload.mean) if payload is not None and payload.is_open else None
                async with known.lock:
                    known.unread.pop(key, None)
                    if mean is not None and len(mean) == known.vectors.dim:
                        known.vectors.put(key, mean)
                if payload is None and key in self._store:
                    late.append(key)
                if now() - began > SLICE_S:
                    await asyncio.sleep(0)
                    began = now()
        known.unread |= dict.fromkeys(late)  # the disk was slow: the next question reads them

    async def _some(self, unread: dict[bytes, None], count: int) -> dict[bytes, Payload | None]:
        """Some of the `unread` features: up to `count` that memory has, or else a few from the disk."""
        keys = [key for key, _ in zip(unread, range(count), strict=False)]
        here: dict[bytes, Payload | None] = {key: held for key in keys if (held := self._store.peek(key)) is not None}
        if here:
            return here
        few = keys[:READS_TOGETHER]
        return dict(zip(few, await asyncio.gather(*map(self._store.read, few)), strict=True))

    def _drop(self, encoder: bytes) -> None:
        known = self._known.pop(encoder)
        if known.reading is not None:
            known.reading.cancel()

    def _forget(self) -> None:
        for encoder in tuple(self._known):
            self._drop(encoder)

    async def close(self) -> None:
        """End what is being read."""
        if self._idle is not None:
            self._idle.cancel()
        await self._tasks.close()
