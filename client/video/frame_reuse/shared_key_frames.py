"""Shares key frames between devices that watch a stream under the same name.

The cluster stores the digests and thumbnails of the latest key frames for each name and encoder (`key_frames.py`).
Before encoding a frame, a device searches this record for a similar key frame and fetches its features by digest.
Shared key frames are subject to the same locally learned threshold and spot checks as its own (`policy.py`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import numpy as np

from ....common.tasks import TaskSet
from ....compat import aio
from ....protocol.keys import UNNAMED
from ....protocol.links import KEY_FRAME_NAME
from .distance import Thumbnail
from .policy import CANDIDATES, MOTION_CANDIDATES

if TYPE_CHECKING:
    from ....protocol.features import Features
    from ....protocol.keys import EncoderIdentity
    from .key_frames import KeyFrameStore

KEYS_MAX = 16  # Per record. Each RGB thumbnail takes 48 KiB.
# How often a device reads and updates the record while it has frames to encode.
SYNC_INTERVAL_S = 10.0
# An update is a put, which every member logs. While no other device writes the record, the interval doubles up to this.
PUBLISH_INTERVAL_MAX_S = 300.0
_CLOSE_TIMEOUT_S = 0.5

Record: TypeAlias = Mapping[str, object]
"""Maps `entry_name` to a uint8 thumbnail of shape (channels, SIDE, SIDE), newest first."""


class KeyFrame(NamedTuple):
    """A key frame published by any device."""

    digest: bytes
    thumbnail: Thumbnail


def entry_name(key: KeyFrame) -> str:
    """Return the name of `key` in a record: its hex digest followed by the kind of its thumbnail."""
    return f"{key.digest.hex()} {key.thumbnail.kind}"


def select_comparable(record: Record, thumbnail: Thumbnail) -> list[KeyFrame]:
    """Return the well-formed key frames in `record` that have the same kind and shape as `thumbnail`."""
    keys = []
    for name, value in record.items():
        match, pixels = KEY_FRAME_NAME.fullmatch(name), np.asarray(value)
        is_compatible = pixels.dtype == np.uint8 and pixels.shape == thumbnail.pixels.shape
        if is_compatible and match is not None and match[2] == str(thumbnail.kind):
            candidate = Thumbnail(pixels, thumbnail.kind)
            keys.append(KeyFrame(bytes.fromhex(match[1]), candidate))
    return keys


def merge_records(new: Record, older: Record) -> dict[str, object]:
    """Merge two records, with the entries of `new` first, and keep at most `KEYS_MAX`."""
    both = {**new, **{name: pixels for name, pixels in older.items() if name not in new}}
    return dict(list(both.items())[:KEYS_MAX])


class SharedKeyFrames:
    """Publishes this device's key frames for a named stream and finds those of other devices."""

    def __init__(self, name: str, store: KeyFrameStore, clock: Callable[[], float] = time.monotonic) -> None:
        self._name = name
        self._store = store
        self._clock = clock
        self._encoder: EncoderIdentity | None = None
        self._record: Record = {}
        self._pending: dict[str, object] = {}
        self._read_at = self._published_at = -SYNC_INTERVAL_S
        self._publish_interval_s = SYNC_INTERVAL_S
        self._known_entries: set[str] = set()  # Those that the record had when this device last read or wrote it.
        self._publish_tasks: TaskSet[None] = TaskSet()

    def switch_encoder(self, features: Features) -> None:
        """Switch to the record of the encoder that produced `features`, discarding all local state."""
        encoder = features.key.encoder
        # Other devices cannot look up features from an unnamed encoder, and converted features are soon replaced.
        self._encoder = encoder if encoder.name != UNNAMED and features.converted_from is None else None
        self._record, self._pending = {}, {}
        self._read_at = self._published_at = -SYNC_INTERVAL_S
        self._publish_interval_s = SYNC_INTERVAL_S

    async def take_nearest(
        self, thumbnail: Thumbnail, limit: float, *, ignore_small_changes: bool = False
    ) -> tuple[Thumbnail, Features] | None:
        """Return the thumbnail and features of the nearest shared key frame within distance `limit`, or None.

        Each candidate that is tried is removed from the local copy of the record.
        """
        if self._encoder is None or limit < 0:
            return None
        if self._clock() - self._read_at >= SYNC_INTERVAL_S:
            self._record = await self._fetch_record(self._encoder)
        while keys := select_comparable(self._record, thumbnail):
            others = [key.thumbnail for key in keys]
            distances = thumbnail.distances(
                others, CANDIDATES, MOTION_CANDIDATES, ignore_small_changes=ignore_small_changes
            )
            nearest = keys[int(distances.argmin())]
            if distances.min() > limit:
                break
            self._record = {name: pixels for name, pixels in self._record.items() if name != entry_name(nearest)}
            features = await self._store.get_features(nearest.digest)
            if features is not None and features.key.encoder == self._encoder and features.converted_from is None:
                return nearest.thumbnail, features
        return None

    def add(self, digest: bytes, thumbnail: Thumbnail) -> None:
        """Queue a local key frame for publication."""
        if self._encoder is not None:
            self._pending = merge_records({entry_name(KeyFrame(digest, thumbnail)): thumbnail.pixels}, self._pending)

    def publish_if_due(self) -> None:
        """Publish queued key frames in the background, unless the last update is too recent."""
        is_due = self._clock() - self._published_at >= self._publish_interval_s
        if is_due and self._pending and not len(self._publish_tasks):
            self._publish_tasks.start(self._publish())

    async def close(self) -> None:
        """Publish any queued key frames, giving up after `_CLOSE_TIMEOUT_S` seconds."""
        await self._publish_tasks.close()
        with suppress(TimeoutError):
            await aio.wait_for(self._publish(), _CLOSE_TIMEOUT_S)

    async def _publish(self) -> None:
        """Store the queued thumbnails and merge their entries into the cluster's record."""
        if self._encoder is None or not self._pending:
            return
        self._published_at = self._clock()
        self._publish_interval_s = min(2 * self._publish_interval_s, PUBLISH_INTERVAL_MAX_S)
        new, encoder = self._pending, self._encoder
        put = self._store.put_thumbnail
        await asyncio.gather(*(put(_parse_entry_digest(name), encoder, name, pixels) for name, pixels in new.items()))
        self._record = merge_records(new, await self._fetch_record(encoder))
        self._known_entries = set(self._record)
        await self._store.put_record(self._name, encoder, self._record)
        self._pending = {name: pixels for name, pixels in self._pending.items() if name not in new}

    async def _fetch_record(self, encoder: EncoderIdentity) -> Record:
        """Fetch and return the stream's record, downloading any thumbnails that are not cached locally."""
        self._read_at = self._clock()
        listed = await self._store.get_record(self._name, encoder)
        if not self._known_entries.issuperset(listed):  # Another device watches this stream too.
            self._publish_interval_s = SYNC_INTERVAL_S
        self._known_entries = set(listed)
        record = merge_records(
            {}, {name: self._record.get(name, listed[name]) for name in listed if KEY_FRAME_NAME.fullmatch(name)}
        )
        missing = [name for name, pixels in record.items() if not isinstance(pixels, np.ndarray)]
        found = await asyncio.gather(
            *(self._store.get_thumbnail(_parse_entry_digest(name), encoder, name) for name in missing)
        )
        return record | dict(zip(missing, found, strict=True))


def _parse_entry_digest(entry: str) -> bytes:
    """Return the digest at the start of a record's entry name."""
    return bytes.fromhex(entry.partition(" ")[0])
