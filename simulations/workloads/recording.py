"""The `edgecache-sim record` command, which builds a video trace using a running node's encoder."""

from __future__ import annotations

import argparse
import asyncio
import math
import os
import signal
from collections import deque
from collections.abc import Awaitable, Callable
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from ...client.client import Client
from ...client.errors import Unreadable
from ...client.images.snapshot import ImageLike
from ...client.video.frame_reuse.center_crop import CenterCrop, detect_crop
from ...client.video.frame_reuse.distance import Thumbnail
from ...client.video.frame_reuse.policy import AdaptiveThreshold
from ...client.video.frame_reuse.stream import Stream
from ...client.video.watch import Watch
from ...common.escaping import echo
from ...common.progress import ProgressBar
from ...protocol.errors import InvalidValue
from ...protocol.features import Features
from ..outputs import check_writable, progress_bar
from .video_trace import SUFFIX, VideoTrace, quantize_cosines, quantize_distances

MINUTES_MAX = 24.0 * 60
FRAMES_MAX = 200_000
"""Recording stops at this many frames, which take 100 MB."""
_WINDOW_FRAMES_MAX, _WINDOW_BYTES_MAX = 256, 256 << 20
"""Limits on the window of preceding frames with which each frame is compared."""


class Recorder:
    """Builds a video trace by comparing each frame with a sliding window of earlier frames."""

    def __init__(self) -> None:
        self._window: deque[tuple[Thumbnail, NDArray[np.float32]]] = deque()
        self._distances: list[NDArray[np.uint8]] = []
        self._cosine_distances: list[NDArray[np.uint8]] = []

    def __len__(self) -> int:
        return len(self._distances)

    def add(self, thumbnail: Thumbnail, features: NDArray[np.float32]) -> None:
        """Append a frame, given its thumbnail and its (tokens, dim) features."""
        norms = np.linalg.norm(features, axis=1, keepdims=True)
        tokens = (features / np.maximum(norms, 1e-12)).ravel()
        if self._window and (self._window[0][0].kind, self._window[0][1].shape) != (thumbnail.kind, tokens.shape):
            self._window.clear()
        distances = thumbnail.distances([earlier for earlier, _ in self._window])
        cosines = np.array([other @ tokens for _, other in self._window], np.float64) / len(features)
        self._distances.append(quantize_distances(distances))
        self._cosine_distances.append(quantize_cosines(cosines))
        self._window.appendleft((thumbnail, tokens))
        while len(self._window) > min(_WINDOW_FRAMES_MAX, max(1, _WINDOW_BYTES_MAX // tokens.nbytes)):
            self._window.pop()

    def build_trace(self, fps: float) -> VideoTrace:
        """Return a trace of the frames added so far. Pairs that were not compared get the maximum distance."""
        shape = len(self), max(1, *(len(row) for row in self._distances))
        distances, lost = np.full(shape, 255, np.uint8), np.full(shape, 255, np.uint8)
        for number, (row, other) in enumerate(zip(self._distances, self._cosine_distances, strict=True)):
            distances[number, : len(row)], lost[number, : len(row)] = row, other
        return VideoTrace(fps, distances, lost)


class _RecordingStream(Stream):
    """A stream that encodes every frame without reuse and exposes the latest thumbnail."""

    def __init__(self, encode: Callable[[ImageLike], Awaitable[Features]]) -> None:
        super().__init__(encode)
        self._encode_uncached = encode
        self._recorded_region: CenterCrop = None
        self.thumbnail: Thumbnail | None = None

    async def detect_recorded_region(self) -> None:
        """Detect which region of a frame the encoder uses."""
        self._recorded_region = await detect_crop(self._encode_uncached)

    async def encode_lazily(
        self,
        thumbnail: Callable[[CenterCrop], Awaitable[Thumbnail | None]],
        image: Callable[[], ImageLike],
        is_unchanged: Callable[[], bool] = lambda: True,
        *,
        time: float | None = None,
        name: str = "",
    ) -> Features:
        """Save the frame's thumbnail, then encode the frame and return its features."""
        self.thumbnail = await thumbnail(self._recorded_region)
        return await self._encode_uncached(image())


def run(arguments: argparse.Namespace) -> int:
    """Record and save a video trace, and return the exit status. Ctrl-C saves the partial trace and returns 130."""
    if not 0 < arguments.minutes <= MINUTES_MAX:
        raise InvalidValue(f"--minutes {arguments.minutes:g}: expected more than 0 and at most {MINUTES_MAX:g}")
    if Path(arguments.source).is_dir():
        raise InvalidValue(f"{arguments.source}: a folder has no frame rate; expected a video file or a camera")
    out: Path = arguments.out
    if out.suffix != SUFFIX:
        raise InvalidValue(f"{out}: a video trace must end in {SUFFIX}")
    check_writable(out)
    with progress_bar("record", quiet=arguments.quiet) as progress:
        trace, was_interrupted = asyncio.run(_connect_and_record(arguments, progress))
    trace.write(out)
    limit = AdaptiveThreshold()
    trace.replay(range(len(trace)), limit)
    reused = limit.stats.reused / len(trace)
    echo(f"{out}: {len(trace):,} frames, {trace.fps:.3g} per second, of which {reused:.0%} would be reused")
    return 130 if was_interrupted else 0


async def _connect_and_record(arguments: argparse.Namespace, progress: ProgressBar) -> tuple[VideoTrace, bool]:
    async with Client(arguments.url, cluster_key=os.environ.get("EDGECACHE_CLUSTER_KEY") or None) as cache:
        try:
            return await record(cache, arguments.source, arguments.fps, arguments.minutes * 60, progress.update)
        except Unreadable as error:
            raise InvalidValue(f"{error.path}: {error}") from None


async def record(
    cache: Client,
    source: str,
    fps: float,
    seconds: float,
    on_progress: Callable[[float, str], None] = lambda fraction, status: None,
) -> tuple[VideoTrace, bool]:
    """Record up to `seconds` of `source` and return the trace and whether Ctrl-C interrupted it.

    Raises `InvalidValue` if the frames are too few or deeper than 8 bits, as well as any error of `Client.watch`.
    """
    recorder, first, last, was_interrupted = Recorder(), math.nan, math.nan, False
    task = asyncio.current_task()
    assert task is not None
    asyncio.get_running_loop().add_signal_handler(signal.SIGINT, task.cancel)
    stream = _RecordingStream(cache.encode)
    frames = Watch(source, fps, stream)
    try:
        await stream.detect_recorded_region()
        async for frame in frames:
            if stream.thumbnail is None:
                raise InvalidValue(f"{frames.name}: frames with more than 8 bits per channel are not supported")
            first = frame.time if math.isnan(first) else first
            if frame.time - first > seconds or len(recorder) == FRAMES_MAX:
                break
            last = frame.time
            recorder.add(stream.thumbnail, frame.features.array)
            on_progress((last - first) / seconds, f"{len(recorder):,} frames")
    except asyncio.CancelledError:
        was_interrupted = True
    finally:
        frames.close()
    if len(recorder) < 2 or last <= first:
        raise InvalidValue(f"{frames.name}: too few frames ({len(recorder)}); at least 2 are required")
    return recorder.build_trace((len(recorder) - 1) / (last - first)), was_interrupted
