"""Encodes the frames of one camera, game or screen, skipping inference for near-duplicates."""

from __future__ import annotations

import copy
import os
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING

from ...common.tasks import aside
from ...protocol.errors import EdgeCacheError
from ...protocol.features import Features, Source
from .likeness import Thumbnail
from .regions import Region, tiles
from .reuse import PROMISE, Look, Reuse, ReuseStats
from .thumbnails import thumbnail_of
from .view import PARTS, Part, seen_by

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from ..images.snapshot import ImageLike
    from .shared import Shared

# The least recently used region is evicted beyond this.
_REGIONS_MAX = 64


class Stream:
    """Reuses an earlier frame's features while the scene is nearly unchanged. Create one with `Client.stream`."""

    def __init__(
        self,
        encode: Callable[[ImageLike], Awaitable[Features]],
        promise: float = PROMISE,
        *,
        is_probed: bool = False,
        shared: Shared | None = None,
    ) -> None:
        """Create a stream that calls `encode` for each frame that cannot reuse earlier features.

        With `probe_crop`, `encode` also receives a few test images to detect the encoder's center crop. `shared`
        provides the key frames of other devices.
        """
        self._encode = encode
        self._shared = shared
        self._is_probed = is_probed
        self._reuse: Reuse[Features] = Reuse(promise)
        self._regions: dict[str, Region] = {}
        self._made_by: object = None
        self._part: Part = None
        self._parts: dict[object, Part] = {}  # Detected crops by encoder, shared with this stream's regions.

    @property
    def stats(self) -> ReuseStats:
        """The counts of frames, reuses and spot checks so far."""
        return self._reuse.stats

    async def encode(self, image: ImageLike) -> Features:
        """Return the features of `image`, or those of an earlier frame that looks the same.

        Reused features have `reused_from` set to the earlier frame's digest and are not stored in the cache. Otherwise
        this behaves like `Client.encode` and raises the same errors.
        """
        signature = _written(image)
        return await self.features_of(
            lambda crop: thumbnail_of(image, crop), lambda: image, lambda: signature == _written(image)
        )

    def region(self, name: str) -> Region:
        """Return the region called `name`, creating it if necessary.

        A region is a separate stream for a moving part of the frame, such as a person tracked by a detector.
        """
        if (region := self._regions.pop(name, None)) is None:
            stream = Stream(self._encode, self._reuse.promise, is_probed=self._is_probed)
            stream._parts = self._parts
            region = Region(stream)
        self._regions[name] = region
        if len(self._regions) > _REGIONS_MAX:
            del self._regions[next(iter(self._regions))]
        return region

    async def tiles(self, image: ImageLike, across: int = 2) -> list[Features]:
        """Split `image` into `across` × `across` tiles and return their features in row-major order.

        Use this for objects that are too small in the full frame. Only tiles that have changed are encoded.
        """
        boxes = tiles(image, across)
        return [await self.region(f"tile {box}").encode(image, box) for box in boxes]

    async def features_of(
        self,
        thumbnail: Callable[[Part], Awaitable[Thumbnail | None]],
        image: Callable[[], ImageLike],
        is_unchanged: Callable[[], bool] = lambda: True,
    ) -> Features:
        """Return a frame's features like `encode`, but call `image` only if the frame must be encoded.

        `thumbnail` returns the frame's thumbnail for a given crop. The frame becomes a key frame only if `is_unchanged`
        still returns True after encoding.
        """
        # The crop is unknown until the first frame is encoded, and the caller may overwrite the image by then, so make
        # a thumbnail for every possible crop now.
        crops = PARTS if self._made_by is None else (self._part,)
        thumbnails = {crop: await thumbnail(crop) for crop in crops}
        if (current := thumbnails[self._part]) is None:
            return await self._encode(image())
        decision = self._reuse.look(current)
        if decision.reused is None and not decision.is_check:
            decision = await self._look_elsewhere(decision)
        if decision.reused is not None:
            return _reused(decision.reused)
        features = await self._encode(image())
        if is_unchanged():
            await self._learn(decision, thumbnails, features)
        return features

    async def close(self) -> None:
        """Publish the latest key frames for other devices."""
        if self._shared is not None:
            await self._shared.close()

    async def _look_elsewhere(self, look: Look[Features]) -> Look[Features]:
        """Adopt a similar key frame from another device if there is one, and return the resulting decision."""
        if self._shared is None or (key := await self._shared.near(look.thumbnail, self._reuse.limit)) is None:
            return look
        thumbnail, features = key
        return self._reuse.adopt(look, thumbnail, await _array(features), features)

    async def _learn(self, look: Look[Features], seen: Mapping[Part, Thumbnail | None], made: Features) -> None:
        """Add an encoded frame as a key frame and share it. Reset the stream first if the encoder has changed."""
        array = await _array(made)
        encoder_key = made.key.encoder, made.converted_from
        if encoder_key != self._made_by:  # The first frame, a new encoder version or a different node.
            self._made_by = encoder_key
            self._reuse.forget()
            self._part = await self._seen_part(encoder_key)
            look = replace(look, thumbnail=seen.get(self._part) or look.thumbnail)
            if self._shared is not None:
                self._shared.join(made)
                look = await self._look_elsewhere(look)
        self._reuse.learn(look, array, made)
        if self._shared is not None:
            if not look.is_check:  # A checked frame already has a similar key frame.
                self._shared.add(made.key.digest, look.thumbnail)
            self._shared.tell_if_due()

    async def _seen_part(self, made_by: object) -> Part:
        """Return the encoder's center crop, probing for it on first use if enabled. None means the whole frame."""
        if self._is_probed and made_by not in self._parts:
            with suppress(EdgeCacheError):  # The next frame will surface the error.
                crop = await seen_by(self._encode)
                self._parts.clear()
                self._parts[made_by] = crop
        return self._parts.get(made_by)


async def _array(features: Features) -> NDArray[np.float32]:
    """Return the decoded array of `features`, using a worker thread if it is large."""
    tokens, dim = features.shape
    return await aside(4 * tokens * dim, lambda: features.array)


def _reused(features: Features) -> Features:
    """Return a shallow copy of a key frame's `features` with `reused_from` set."""
    reused = copy.copy(features)  # Sharing the array is safe because it is read-only.
    reused.source, reused.node, reused.reused_from = Source.MEMORY, "", features.key.digest.hex()
    return reused


def _written(image: ImageLike) -> tuple[int, ...]:
    """Return the inode, size and mtime of `image`, to detect overwrites, or an empty tuple if it is not a file."""
    if not isinstance(image, str | os.PathLike):
        return ()
    try:
        info = os.stat(image)
    except (OSError, ValueError):
        return ()
    return info.st_ino, info.st_size, info.st_mtime_ns
