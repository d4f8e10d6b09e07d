"""Replaces converted features with exact ones while the encoder is idle."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from ....protocol.errors import EncoderUnavailable, ImageError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from ....protocol.keys import FeatureKey
    from .miss_handler import MissHandler

# The encoder is considered idle after this long without a request.
IDLE_S = 2.0


class Reencoder:
    """Encodes the images that were served by conversion (`conversion_fallback.py`), one at a time."""

    def __init__(self, misses: MissHandler, load: Callable[[FeatureKey, bytes], Awaitable[None]]) -> None:
        """`load` is `Lookup.load`, which encodes an image unless a tier has its exact features by now."""
        self._misses = misses
        self._load = load
        self._queue = misses.conversions.queue

    @property
    def has_pending(self) -> bool:
        return len(self._queue) > 0

    async def encode_pending(self) -> None:
        while self._misses.idle_s >= IDLE_S:
            if (waiting := self._queue.pop_newest()) is None:
                return
            with suppress(ImageError, EncoderUnavailable):
                await self._load(*waiting)
