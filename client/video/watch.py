"""Watches a film, a camera or a folder: each frame with its features, which cost nothing where nothing has changed."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from ...protocol.errors import EdgeCacheError, UndecodableImage
from ..errors import NoNodeAnswers, Refused
from .decoding import PAUSE_MAX_S, shots
from .handover import Handover
from .reuse import ReuseStats
from .sampling import check_fps
from .shots import Shot
from .sources import Source, source_of

if TYPE_CHECKING:
    from typing import Self

    import numpy as np
    from numpy.typing import NDArray

    from ...protocol.features import Features
    from .stream import Stream

_log = logging.getLogger(__name__)

_PAUSE_FIRST_S = 0.5
# A node that says one of these may well answer the next time: too many requests, no encoder at the moment, too late.
_PASSING = (429, 500, 502, 503, 504)
# Of this one picture: too large, none that it reads, broken.
_OF_ONE = (413, 415, 422)


@dataclass(frozen=True, slots=True)
class Frame:
    """A picture of a film, a camera or a folder, and its features."""

    time: float
    """Seconds from the beginning of a film; of a camera and of a file the time of day, as `time.time()` has it."""
    features: Features
    _shot: Shot

    @property
    def how(self) -> str:
        """`reused`, `encoded`, or where they were: `memory`, `disk`, `peer`, `cloud`."""
        if self.features.reused_from is not None:
            return "reused"
        return "encoded" if self.features.source == "encoder" else str(self.features.source)

    @property
    def file(self) -> str | None:
        """The picture's own file, in a folder."""
        return self._shot.file

    @property
    def image(self) -> NDArray[np.uint8]:
        """Its pixels in RGB, (height, width, 3)."""
        return self._shot.pixels()

    @property
    def digest(self) -> str:
        """The digest of the picture itself, also when it has an earlier one's features."""
        return (self._shot.digest() if self.how == "reused" else self.features.key.digest).hex()


class Watch:
    """The frames of a source, by `async for`. Made by `Client.watch`; it ends with the film, or when it is closed."""

    def __init__(
        self,
        source: str | os.PathLike[str],
        fps: float,
        stream: Stream,
        link: Callable[[str, str], Awaitable[int]] | None = None,
    ) -> None:
        """`link` is told of each reused frame: its own digest, and the earlier one's."""
        check_fps(fps)
        self._source: Source = source_of(source)
        self._fps = fps
        self._stream = stream
        self._link = link
        self._taker: Handover[Shot] | None = None
        self._is_begun = False

    @property
    def stats(self) -> ReuseStats:
        """How many frames there were, how many were reused, and how many checks found the promise broken."""
        return self._stream.stats

    @property
    def dropped(self) -> int:
        """Frames of a camera that passed while an earlier one was encoded."""
        return 0 if self._taker is None else self._taker.dropped

    @property
    def name(self) -> str:
        """The source without passwords."""
        return self._source.name

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Frame:
        """The next frame.

        Unreadable for what is no film; Refused and NoNodeAnswers if the first frame meets that. Later it waits for a
        node, and leaves out pictures that no node can read.
        """
        if self._taker is None:
            self._taker = Handover(partial(shots, self._source, self._fps))
        while (shot := await self._taker.get()) is not None:
            if (frame := await self._seen(shot, self._taker)) is not None:
                await self._tell(frame)
                return frame
        raise StopAsyncIteration

    def close(self) -> None:
        """Let go of the source."""
        if self._taker is not None:
            self._taker.close()

    def __del__(self) -> None:
        if (taker := getattr(self, "_taker", None)) is not None:
            taker.abandon()

    async def _tell(self, frame: Frame) -> None:
        if self._link is None or (earlier := frame.features.reused_from) is None:
            return
        try:
            await self._link(frame.digest, earlier)
        except EdgeCacheError as error:  # the frame has its features all the same
            _log.warning("no more links to earlier frames: %s", error)
            self._link = None

    async def _seen(self, shot: Shot, taker: Handover[Shot]) -> Frame | None:
        """`shot` with its features, or a later one's if it had to wait; None for what no node can read."""
        pause_s = _PAUSE_FIRST_S
        while True:
            try:
                features = await self._stream.features_of(shot.thumbnail, shot.given)
                self._is_begun = True
                return Frame(shot.time, features, shot)
            except (Refused, UndecodableImage) as error:
                status = error.status if isinstance(error, Refused) else 422
                if shot.file is not None and status in _OF_ONE:
                    _log.warning("%s: %s", shot.file, error)
                    return None
                if not self._is_begun or status not in _PASSING:
                    raise
                reason = str(error)
            except NoNodeAnswers as error:
                if not self._is_begun:
                    raise
                reason = str(error)
            if pause_s == _PAUSE_FIRST_S:
                _log.warning("%s; trying again", reason)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_MAX_S)
            shot = taker.latest() or shot
