"""Key frames of all devices that watch a stream by the same name: what one has encoded, the others need not.

The cluster keeps the digests and thumbnails of the latest key frames for each name and encoder
(`key_frames.py`). Before a device encodes a frame, it looks for a key frame that looks the same, and gets
its features by that digest. It believes a record no further than itself: how far apart two frames may be, and when that
is checked, its own stream has learnt (`reuse.py`).
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import numpy as np

from ...common.tasks import Tasks
from ...protocol.keys import UNNAMED
from .likeness import Gallery, Thumbnail

if TYPE_CHECKING:
    from numpy.typing import NDArray

    from ...protocol.features import Features
    from ...protocol.keys import EncoderIdentity
    from .key_frames import KeyFrameStore

KEYS_MAX = 16  # in a record: 50 KB, half of what one frame's features take
# How often a device reads the record and adds to it, while it has frames to encode.
EVERY_S = 10.0
_END_S = 0.5
_NAME = re.compile(r"([0-9a-f]{64}) (.{1,100})")

Record: TypeAlias = Mapping[str, object]
"""Each key frame's thumbnail in 8 bits, (SIDE, SIDE, channels), by `entry_name`; the latest first."""


class KeyFrame(NamedTuple):
    """A key frame of some device."""

    digest: bytes
    thumbnail: Thumbnail


def entry_name(key: KeyFrame) -> str:
    """What a record calls `key`: its digest, and of which kind its thumbnail is."""
    return f"{key.digest.hex()} {key.thumbnail.kind}"


def of_kind(record: Record, thumbnail: Thumbnail) -> list[KeyFrame]:
    """The key frames in `record` that can be compared with `thumbnail`."""
    keys = []
    for name, value in record.items():
        named, pixels = _NAME.fullmatch(name), np.asarray(value)
        is_alike = pixels.dtype == np.uint8 and pixels.shape == thumbnail.pixels.shape
        if is_alike and named is not None and named[2] == str(thumbnail.kind):
            seen = Thumbnail(pixels * np.float32(1 / 255), thumbnail.kind)
            keys.append(KeyFrame(bytes.fromhex(named[1]), seen))
    return keys


def merged(new: Record, older: Record) -> dict[str, object]:
    """The latest `KEYS_MAX` of both, `new` ones first."""
    both = {**new, **{name: pixels for name, pixels in older.items() if name not in new}}
    return dict(list(both.items())[:KEYS_MAX])


class Shared:
    """One device's part in a stream's record."""

    def __init__(self, name: str, store: KeyFrameStore) -> None:
        self._name = name
        self._store = store
        self._encoder: EncoderIdentity | None = None
        self._theirs: Record = {}
        self._new: dict[str, object] = {}
        self._read_at = self._told_at = -EVERY_S
        self._telling: Tasks[None] = Tasks()

    def join(self, made: Features) -> None:
        """From now on the encoder that has `made` these makes the stream's features."""
        encoder = made.key.encoder
        # Nobody else finds features without a name, and converted ones soon make way for true ones.
        self._encoder = encoder if encoder.name != UNNAMED and made.converted_from is None else None
        self._theirs, self._new = {}, {}
        self._read_at = self._told_at = -EVERY_S

    async def near(self, thumbnail: Thumbnail, limit: float) -> tuple[Thumbnail, Features] | None:
        """The key frame in the record that is nearest to `thumbnail`, at most `limit` away, with its features."""
        if self._encoder is None or limit <= 0:
            return None
        if time.monotonic() - self._read_at >= EVERY_S:
            self._theirs = await self._read(self._encoder)
        while keys := of_kind(self._theirs, thumbnail):
            distances = Gallery([key.thumbnail for key in keys]).distances(thumbnail)
            nearest = keys[int(distances.argmin())]
            if distances.min() > limit:
                break
            self._theirs = {name: pixels for name, pixels in self._theirs.items() if name != entry_name(nearest)}
            features = await self._store.get_features(nearest.digest)
            if features is not None and features.key.encoder == self._encoder and features.converted_from is None:
                return nearest.thumbnail, features
        return None

    def add(self, digest: bytes, thumbnail: Thumbnail) -> None:
        """Have the others find a key frame of this device."""
        if self._encoder is not None:
            pixels: NDArray[np.uint8] = np.rint(255 * thumbnail.pixels).astype(np.uint8)
            self._new = merged({entry_name(KeyFrame(digest, thumbnail)): pixels}, self._new)

    def tell_if_due(self) -> None:
        """Write to the record, behind the caller's back, if there is something new and the last time is long ago."""
        if self._new and not len(self._telling) and time.monotonic() - self._told_at >= EVERY_S:
            self._telling.start(self._tell())

    async def close(self) -> None:
        """Write what is new to the record, if that is soon done."""
        await self._telling.close()
        with suppress(TimeoutError):
            await asyncio.wait_for(self._tell(), _END_S)

    async def _tell(self) -> None:
        if self._encoder is None or not self._new:
            return
        self._told_at = time.monotonic()
        new, encoder = self._new, self._encoder
        put = self._store.put_thumbnail
        await asyncio.gather(*(put(_digest_in(name), encoder, name, pixels) for name, pixels in new.items()))
        self._theirs = merged(new, await self._read(encoder))
        await self._store.put_record(self._name, encoder, self._theirs)
        self._new = {name: pixels for name, pixels in self._new.items() if name not in new}

    async def _read(self, encoder: EncoderIdentity) -> Record:
        self._read_at = time.monotonic()
        listed = await self._store.get_record(self._name, encoder)
        record = merged({}, {name: self._theirs.get(name, listed[name]) for name in listed if _NAME.fullmatch(name)})
        missing = [name for name, pixels in record.items() if not isinstance(pixels, np.ndarray)]
        found = await asyncio.gather(*(self._store.get_thumbnail(_digest_in(name), encoder, name) for name in missing))
        return record | dict(zip(missing, found, strict=True))


def _digest_in(entry: str) -> bytes:
    return bytes.fromhex(entry.partition(" ")[0])
