"""Decodes videos and camera streams with PyAV on a worker thread, reconnecting when a live stream fails."""

from __future__ import annotations

import errno
import logging
import math
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from ...protocol.errors import InvalidValue
from ..images.files import Unreadable
from .folder import photographs
from .sampling import Sampler, Timeline
from .shots import Decoded, Shot, small_copy
from .sources import Kind, Source

if TYPE_CHECKING:
    from .handover import Handover

# A camera that sends nothing for this long is considered disconnected.
SILENCE_S = 10.0
_PAUSE_FIRST_S, PAUSE_MAX_S = 1.0, 30.0
_FPS_USUAL = 25.0  # For videos that do not declare a frame rate.
# With at least this many source frames per sampled frame, non-reference frames are skipped, which saves up to half of
# the decoding time. Full decoding resumes if that leaves too few frames.
_SPARE_FRAMES = 4

_log = logging.getLogger(__name__)


def shots(source: Source, fps: float, taker: Handover[Shot]) -> Iterator[Shot]:
    """Yield frames from `source`, sampled at `fps`. This blocks, and runs on the thread of `reader`.

    A live source that has delivered a frame is reconnected indefinitely with exponential backoff. Raises `Unreadable`
    if the source cannot be opened.
    """
    if source.kind is Kind.FOLDER:
        yield from photographs(source.address, taker)
        return
    av = _av()
    backoff_s, has_started = _PAUSE_FIRST_S, False
    while True:
        reason, last_frame_at = "the stream ended", time.monotonic()
        try:
            with _opened(av, source) as container:
                taker.latest_only = source.kind in (Kind.CAMERA, Kind.DEVICE) or (
                    source.kind is Kind.WEB and container.duration is None
                )
                for frame in _decoded(av, container, source, fps, is_live=taker.latest_only):
                    backoff_s, has_started, last_frame_at = _PAUSE_FIRST_S, True, time.monotonic()
                    yield frame
        except av.FFmpegError as error:
            # Each protocol reports a timeout with a different error, so go by the elapsed time.
            timed_out = source.kind is not Kind.FILM and time.monotonic() - last_frame_at >= 0.9 * SILENCE_S
            reason = (
                f"no frame received for {SILENCE_S:g} s"
                if timed_out
                else _reason(av, error, source, is_begun=has_started)
            )
            if not (has_started and taker.latest_only):
                raise Unreadable(source.name, reason) from None  # The original error may contain the password.
        if not has_started:
            raise Unreadable(source.name, "contains no frames")
        if not taker.latest_only:
            return
        if backoff_s == _PAUSE_FIRST_S:
            _log.warning("%s: %s; trying again", source.name, reason)
        if not taker.wait(backoff_s):
            return
        backoff_s = min(2 * backoff_s, PAUSE_MAX_S)


def _av() -> Any:
    """Import and return PyAV. Raises `InvalidValue` if it is not installed."""
    try:
        import av
    except ImportError:
        raise InvalidValue("videos and cameras need PyAV: pip install 'edgecache[video]'") from None
    return av


def _opened(av: Any, source: Source) -> Any:
    """Open `source` with the PyAV module `av` and return the container."""
    if source.kind is Kind.FILM:
        return av.open(source.address)
    options = {}
    if source.address.startswith("rtsp"):
        options = {"rtsp_flags": "prefer_tcp"}  # UDP packet loss causes gray smears, which would be encoded.
    return av.open(
        source.address,
        format="v4l2" if source.kind is Kind.DEVICE else None,
        options=options,
        timeout=(SILENCE_S, SILENCE_S),
    )


def _decoded(av: Any, container: Any, source: Source, fps: float, *, is_live: bool) -> Iterator[Shot]:
    """Decode the best video stream in `container` and yield frames sampled at `fps`.

    Raises `Unreadable` if there is no video stream or its codec is unsupported.
    """
    stream = container.streams.best("video")
    if stream is None:
        raise Unreadable(source.name, "contains no video stream")
    if stream.codec_context is None:
        raise Unreadable(source.name, "PyAV does not support this video codec")
    frame_s = 1 / float(stream.average_rate or stream.guessed_rate or _FPS_USUAL)
    timeline, sampler, reformatter = Timeline(frame_s), Sampler(fps, frame_s), av.video.reformatter.VideoReformatter()
    if _SPARE_FRAMES * fps * frame_s <= 1:
        stream.codec_context.skip_frame = "NONREF"
    previous = math.inf
    for packet in container.demux(stream):
        try:
            frames = packet.decode()
        except av.InvalidDataError:  # A live stream can start at any packet and can lose packets.
            continue
        for frame in frames:
            # Use arrival times for live sources, because a camera's clock may jump.
            now = time.monotonic() if is_live else timeline.at(frame.time)
            # Stop skipping if frames are too sparse, or if they lack timestamps and must be counted.
            if frame.time is None or now - previous > 1 / fps:
                stream.codec_context.skip_frame = "DEFAULT"
            previous = now
            if sampler.takes(now):
                yield Decoded(time.time() if is_live else now, frame, small_copy(reformatter, frame))


def _reason(av: Any, error: Any, source: Source, *, is_begun: bool) -> str:
    """Return a readable description of an FFmpeg error. It omits the address, which may contain a password."""
    if isinstance(error, av.HTTPUnauthorizedError | av.HTTPForbiddenError):
        return "authentication failed; check the user name and password"
    if isinstance(error, av.InvalidDataError):
        is_truncated = source.kind is Kind.FILM and _is_mp4(source.name)
        return "the video is truncated or still being written" if is_truncated else "not a video or an image"
    if source.kind is Kind.DEVICE and error.errno in (errno.ENOTTY, errno.ENODEV, errno.EINVAL):
        return "not a video capture device"
    if source.kind is not Kind.FILM and error.errno == errno.EIO:  # FFmpeg reports an unknown host as EIO.
        return "the connection was lost" if is_begun else "no such host, or no stream there"
    return str(error.strerror)


def _is_mp4(path: str) -> bool:
    """Return whether `path` is an MP4 file. Most recorders write its frame index last, so truncation is fatal."""
    with open(path, "rb") as file:
        return file.read(8)[4:] == b"ftyp"
