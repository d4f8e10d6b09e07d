"""Iterates over the frames of a video, camera or directory, together with their features."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from ...compat.pickled_paths import pickled_as
from ...protocol.errors import EdgeCacheError
from ...protocol.labels import TEXT_CHARS_MAX
from ..errors import NoNodeAnswers, Overloaded, Refused
from ..requests.patience import preferring_refusals
from .capture.camera import BACKOFF_MAX_S
from .capture.decoding import read_frames
from .capture.raw_frames import RawFrame
from .capture.sampling import check_fps
from .capture.sources import VideoSource, parse_source
from .capture.threaded_iterator import ThreadedIterator
from .capture.tls import TlsVerify, check_tls_verify
from .frame_reuse.policy import ReuseStats

if TYPE_CHECKING:
    import numpy as np
    from numpy.typing import NDArray

    from ...compat import Self
    from ...protocol.features import Features
    from .frame_reuse.stream import Stream

_log = logging.getLogger(__name__)

_BACKOFF_INITIAL_S = 0.5
# These are worth retrying: the node is overloaded, temporarily has no encoder, or timed out.
_TRANSIENT_STATUSES = (429, 500, 502, 503, 504)
# These concern a single image: too large, unsupported format or corrupt.
_BAD_IMAGE_STATUSES = (413, 415, 422)


@pickled_as("edgecache.client.video.watch")
@dataclass(frozen=True, slots=True)
class Frame:
    """A frame from a video, camera or directory, with its features."""

    time: float
    """Seconds since the start of a video file, or Unix time for a frame from a camera or directory."""
    features: Features
    _raw: RawFrame

    @property
    def how(self) -> str:
        """How the features were obtained: `reused`, `encoded`, or from `memory`, `disk`, `peer` or `cloud`."""
        if self.features.reused_from is not None:
            return "reused"
        return "encoded" if self.features.source == "encoder" else str(self.features.source)

    @property
    def file(self) -> str | None:
        """The path of the image or recording if the source is a directory, otherwise None."""
        return self._raw.file

    @property
    def offset_s(self) -> float | None:
        """The frame's position in `file` if that is a recording, otherwise None."""
        return self._raw.offset_s

    @property
    def image(self) -> NDArray[np.uint8]:
        """The RGB pixels, with shape (height, width, 3)."""
        return self._raw.pixels()

    @property
    def size(self) -> tuple[int, int] | None:
        """The width and height. For an image file they are as stored, or None if Pillow cannot read it."""
        return self._raw.size()

    @property
    def digest(self) -> str:
        """The hex digest of this frame itself, even if it reuses an earlier frame's features."""
        return (self._raw.digest() if self.how == "reused" else self.features.key.digest).hex()


class Watch:
    """An asynchronous iterator over a source's frames, until it ends or is closed. Create one with `Client.watch`."""

    def __init__(
        self,
        source: str | os.PathLike[str],
        fps: float,
        stream: Stream,
        link: Callable[[str, str], Awaitable[int]] | None = None,
        tls_verify: TlsVerify = None,
    ) -> None:
        """Prepare to sample `source` at `fps`. `link` receives the digests of each reused frame and its key frame."""
        check_fps(fps)
        self._source: VideoSource = replace(parse_source(source), tls_verify=check_tls_verify(tls_verify))
        self._fps = fps
        self._stream = stream
        self._link = link
        self._reader: ThreadedIterator[RawFrame] | None = None
        self._has_started = False
        self._has_reported_overload = False
        self._run_encode: Callable[[Callable[[], Awaitable[Features]]], Awaitable[Features]] = lambda call: call()

    @property
    def stats(self) -> ReuseStats:
        """The counts of frames, reuses and spot checks so far."""
        return self._stream.stats

    @property
    def dropped(self) -> int:
        """The number of live frames dropped while an earlier frame was being encoded."""
        return 0 if self._reader is None else self._reader.dropped

    @property
    def name(self) -> str:
        """The name of the source, without credentials."""
        return self._source.name

    @property
    def is_live(self) -> bool:
        """Whether the source has turned out to be a camera or live stream."""
        return self._reader is not None and self._reader.latest_only

    def keep_connecting(self) -> None:
        """Before iterating, make a URL be tried again even after a video that ends. No video is delivered twice."""
        self._source = replace(self._source, is_endless=True)

    def wrap_encodes(self, run: Callable[[Callable[[], Awaitable[Features]]], Awaitable[Features]]) -> None:
        """Pass the call that gets each frame's features to `run`, which may repeat it."""
        self._run_encode = run

    def visible_fraction(self, width: int, height: int) -> float | None:
        """Return the share of a frame of this size that the model sees, or None if that is not known yet."""
        return self._stream.visible_fraction(width, height)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Frame:
        """Return the next frame, skipping image files that the node cannot decode.

        An overloaded encoder is retried indefinitely, and so are other transient failures after the first frame.

        Raises:
            Unreadable: If the source cannot be read as a video.
            Refused: If the node rejects the first frame, or rejects a later one permanently.
            NoNodeAnswers: If no node is reachable for the first frame.
        """
        if self._reader is None:
            self._reader = ThreadedIterator(partial(read_frames, self._source, self._fps))
        while (raw := await self._reader.get()) is not None:
            if (frame := await self._encode_with_retries(raw, self._reader)) is not None:
                await self._store_link(frame)
                return frame
        raise StopAsyncIteration

    def close(self) -> None:
        """Stop reading and release the source."""
        if self._reader is not None:
            self._reader.close()

    def __del__(self) -> None:
        if (reader := getattr(self, "_reader", None)) is not None:
            reader.abandon()

    async def _store_link(self, frame: Frame) -> None:
        """Link a reused frame's digest to its key frame, if links are enabled. A failure disables further links."""
        if self._link is None or (earlier := frame.features.reused_from) is None:
            return
        try:
            await self._link(frame.digest, earlier)
        except EdgeCacheError as error:  # The frame's features are still valid.
            _log.warning("disabling links to earlier frames: %s", error)
            self._link = None

    def _locate(self, raw: RawFrame) -> str:
        """Return where a search result can be seen again, such as `door.mp4 at 12.5 s`. A live frame has no place."""
        if raw.file is None and raw.captured_at is not None:
            return ""
        file, offset_s = (self.name, raw.time) if raw.file is None else (raw.file, raw.offset_s)
        place = file if offset_s is None else f"{file} at {offset_s:.1f} s"
        return place.encode(errors="backslashreplace").decode()[-TEXT_CHARS_MAX:]

    async def _encode_with_retries(self, raw: RawFrame, reader: ThreadedIterator[RawFrame]) -> Frame | None:
        """Return `raw` with its features, or None if it is an image file that the node cannot decode.

        Transient failures are retried with exponential backoff. For a live source, each retry uses the newest frame.
        """
        backoff_s = _BACKOFF_INITIAL_S
        while True:
            try:
                encode = partial(self._stream.encode_lazily, raw.thumbnail, raw.encoder_input)
                with preferring_refusals():
                    features = await self._run_encode(partial(encode, time=raw.captured_at, name=self._locate(raw)))
                self._has_started = True
                return Frame(raw.time, features, raw)
            except Overloaded as error:
                # A growing pause would give this source's share of the encoder to the others.
                if not self._has_reported_overload:
                    _log.warning("%s: frames will be late or skipped: %s", self.name, error)
                self._has_reported_overload = True
                await asyncio.sleep(min(error.retry_after_s or _BACKOFF_INITIAL_S, BACKOFF_MAX_S))
                raw = reader.pop_latest() or raw
                continue
            except Refused as error:
                if raw.file is not None and error.status in _BAD_IMAGE_STATUSES:
                    _log.warning("%s: %s", raw.file, error)
                    return None
                if not self._has_started or error.status not in _TRANSIENT_STATUSES:
                    raise
                reason = str(error)
            except NoNodeAnswers as error:
                if not self._has_started:
                    raise
                reason = str(error)
            if backoff_s == _BACKOFF_INITIAL_S:
                _log.warning("%s; trying again", reason)
            await asyncio.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, BACKOFF_MAX_S)
            raw = reader.pop_latest() or raw
