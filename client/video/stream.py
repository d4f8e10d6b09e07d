"""The frames of one camera, game or screen, handed in one by one: near-duplicates of earlier ones cost nothing."""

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

# The one that was asked for the longest ago goes.
_REGIONS_MAX = 64


class Stream:
    """Gives an earlier frame's features again while the picture is as good as the same. Made by `Client.stream`."""

    def __init__(
        self,
        encode: Callable[[ImageLike], Awaitable[Features]],
        promise: float = PROMISE,
        *,
        is_probed: bool = False,
        shared: Shared | None = None,
    ) -> None:
        """`is_probed` lets `encode` be called with a few pictures of ours, to find out what part of a frame it sees.

        `shared` has the key frames of other devices.
        """
        self._encode = encode
        self._shared = shared
        self._is_probed = is_probed
        self._reuse: Reuse[Features] = Reuse(promise)
        self._regions: dict[str, Region] = {}
        self._made_by: object = None
        self._part: Part = None
        self._parts: dict[object, Part] = {}  # by who made the features; regions know what their stream has found out

    @property
    def stats(self) -> ReuseStats:
        """How many frames there were, how many were reused, and how many checks found the promise broken."""
        return self._reuse.stats

    async def encode(self, image: ImageLike) -> Features:
        """The features of `image`, or those of an earlier frame that looks the same.

        The answer's `reused_from` is the digest of that frame, and None for the features of `image` itself. Those are
        got or encoded as `Client.encode` does, with its errors; reused ones are stored nowhere.
        """
        written = _written(image)
        return await self.features_of(
            lambda part: thumbnail_of(image, part), lambda: image, lambda: written == _written(image)
        )

    def region(self, name: str) -> Region:
        """A part of the frames that moves, such as a person whom a detector follows: a stream of its own."""
        if (region := self._regions.pop(name, None)) is None:
            stream = Stream(self._encode, self._reuse.promise, is_probed=self._is_probed)
            stream._parts = self._parts
            region = Region(stream)
        self._regions[name] = region
        if len(self._regions) > _REGIONS_MAX:
            del self._regions[next(iter(self._regions))]
        return region

    async def tiles(self, image: ImageLike, across: int = 2) -> list[Features]:
        """The features of `image` in `across` × `across` tiles, row by row, for what is too small in the whole.

        Only tiles in which something has changed are encoded.
        """
        boxes = tiles(image, across)
        return [await self.region(f"tile {box}").encode(image, box) for box in boxes]

    async def features_of(
        self,
        thumbnail: Callable[[Part], Awaitable[Thumbnail | None]],
        image: Callable[[], ImageLike],
        is_unchanged: Callable[[], bool] = lambda: True,
    ) -> Features:
        """As `encode`, of the picture with that thumbnail. `image` is called only if it has to be encoded."""
        # What the encoder sees is known after the first encode, and the picture may have been overwritten by then.
        parts = PARTS if self._made_by is None else (self._part,)
        seen = {part: await thumbnail(part) for part in parts}
        if (here := seen[self._part]) is None:
            return await self._encode(image())
        look = self._reuse.look(here)
        if look.reused is None and not look.is_check:
            look = await self._look_elsewhere(look)
        if look.reused is not None:
            return _reused(look.reused)
        made = await self._encode(image())
        if is_unchanged():
            await self._learn(look, seen, made)
        return made

    async def close(self) -> None:
        """Leave the latest key frames to other devices."""
        if self._shared is not None:
            await self._shared.close()

    async def _look_elsewhere(self, look: Look[Features]) -> Look[Features]:
        """`look`, or what the rule says with a key frame that another device has encoded."""
        if self._shared is None or (key := await self._shared.near(look.thumbnail, self._reuse.limit)) is None:
            return look
        thumbnail, features = key
        return self._reuse.adopt(look, thumbnail, await _array(features), features)

    async def _learn(self, look: Look[Features], seen: Mapping[Part, Thumbnail | None], made: Features) -> None:
        array = await _array(made)
        made_by = made.key.encoder, made.converted_from
        if made_by != self._made_by:  # the first frame; another version has become current; another node answers
            self._made_by = made_by
            self._reuse.forget()
            self._part = await self._seen_part(made_by)
            look = replace(look, thumbnail=seen.get(self._part) or look.thumbnail)
            if self._shared is not None:
                self._shared.join(made)
                look = await self._look_elsewhere(look)
        self._reuse.learn(look, array, made)
        if self._shared is not None:
            if not look.is_check:  # otherwise there is one that looks the same
                self._shared.add(made.key.digest, look.thumbnail)
            self._shared.tell_if_due()

    async def _seen_part(self, made_by: object) -> Part:
        if self._is_probed and made_by not in self._parts:
            with suppress(EdgeCacheError):  # the next frame will say what is wrong
                part = await seen_by(self._encode)
                self._parts.clear()
                self._parts[made_by] = part
        return self._parts.get(made_by)


async def _array(features: Features) -> NDArray[np.float32]:
    tokens, dim = features.shape
    return await aside(4 * tokens * dim, lambda: features.array)


def _reused(features: Features) -> Features:
    again = copy.copy(features)  # shares the array, which nobody can change
    again.source, again.node, again.reused_from = Source.MEMORY, "", features.key.digest.hex()
    return again


def _written(image: ImageLike) -> tuple[int, ...]:
    """Changes when a program writes the next frame into the file at `image`; empty for other images."""
    if not isinstance(image, str | os.PathLike):
        return ()
    try:
        about = os.stat(image)
    except (OSError, ValueError):
        return ()
    return about.st_ino, about.st_size, about.st_mtime_ns
