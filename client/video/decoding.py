"""Decodes videos and camera streams with PyAV on a worker thread, reconnecting when a live stream fails."""

from __future__ import annotations

import errno
import logging
import math
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from ...common.extras import install_command
from ...protocol.errors import InvalidValue
from ..images.files import Unreadable
from .folder import poll_folder
from .raw_frames import RawFrame, VideoFrame, downscale_frame
from .sampling import Sampler, Timeline
from .sources import SourceKind, VideoSource

if TYPE_CHECKING:
    from .threaded_iterator import ThreadedIterator

# A camera that sends nothing for this long is considered disconnected.
READ_TIMEOUT_S = 10.0
_BACKOFF_INITIAL_S, BACKOFF_MAX_S = 1.0, 30.0
_DEFAULT_FPS = 25.0  # For videos that do not declare a frame rate.
# With at least this many source frames per sampled frame, non-reference frames are skipped, which saves up to half of
# the decoding time. Full decoding resumes if that leaves too few frames.
_SKIP_RATIO_MIN = 4

_log = logging.getLogger(__name__)


def read_frames(source: VideoSource, fps: float, reader: ThreadedIterator[RawFrame]) -> Iterator[RawFrame]:
    """Yield frames from `source`, sampled at `fps`. This blocks, and runs on the thread of `reader`.

    A live source that has delivered a frame is reconnected indefinitely with exponential backoff. Raises `Unreadable`
    if the source cannot be opened.
    """
    if source.kind is SourceKind.FOLDER:
        yield from poll_folder(source.address, reader)
        return
    av = _import_av()
    backoff_s, has_started = _BACKOFF_INITIAL_S, False
    while True:
        reason, last_frame_at = "the stream ended", time.monotonic()
        try:
            with _open_container(av, source) as container:
                reader.latest_only = source.kind in (SourceKind.CAMERA, SourceKind.DEVICE) or (
                    source.kind is SourceKind.WEB and container.duration is None
                )
                for frame in _decode_frames(av, container, source, fps, is_live=reader.latest_only):
                    backoff_s, has_started, last_frame_at = _BACKOFF_INITIAL_S, True, time.monotonic()
                    yield frame
        except av.FFmpegError as error:
            # Each protocol reports a timeout with a different error, so go by the elapsed time.
            timed_out = source.kind is not SourceKind.FILM and time.monotonic() - last_frame_at >= 0.9 * READ_TIMEOUT_S
            reason = (
                f"no frame received for {READ_TIMEOUT_S:g} s"
                if timed_out
                else _describe_error(av, error, source, has_started=has_started)
            )
            if not (has_started and reader.latest_only):
                raise Unreadable(source.name, reason) from None  # The original error may contain the password.
        if not has_started:
            raise Unreadable(source.name, "contains no frames")
        if not reader.latest_only:
            return
        if backoff_s == _BACKOFF_INITIAL_S:
            _log.warning("%s: %s; trying again", source.name, reason)
        if not reader.wait(backoff_s):
            return
        backoff_s = min(2 * backoff_s, BACKOFF_MAX_S)


def _import_av() -> Any:
    """Import and return PyAV. Raises `InvalidValue` if it is not installed."""
    try:
        import av
    except ImportError:
        raise InvalidValue(f"videos and cameras need PyAV: {install_command('video')}") from None
    return av


def _open_container(av: Any, source: VideoSource) -> Any:
    """Open `source` with the PyAV module `av` and return the container."""
    if source.kind is SourceKind.FILM:
        return av.open(source.address)
    options = {}
    if source.address.startswith("rtsp"):
        options = {"rtsp_flags": "prefer_tcp"}  # UDP packet loss causes gray smears, which would be encoded.
    return av.open(
        source.address,
        format="v4l2" if source.kind is SourceKind.DEVICE else None,
        options=options,
        timeout=(READ_TIMEOUT_S, READ_TIMEOUT_S),
    )


def _decode_frames(av: Any, container: Any, source: VideoSource, fps: float, *, is_live: bool) -> Iterator[RawFrame]:
    """Decode the best video stream in `container` and yield frames sampled at `fps`.

    Raises `Unreadable` if there is no video stream or its codec is unsupported.
    """
    stream = container.streams.best("video")
    if stream is None:
        raise Unreadable(source.name, "contains no video stream")
    if stream.codec_context is None:
        raise Unreadable(source.name, "PyAV does not support this video codec")
    frame_s = 1 / float(stream.average_rate or stream.guessed_rate or _DEFAULT_FPS)
    timeline, sampler, reformatter = Timeline(frame_s), Sampler(fps, frame_s), av.video.reformatter.VideoReformatter()
    if _SKIP_RATIO_MIN * fps * frame_s <= 1:
        stream.codec_context.skip_frame = "NONREF"
    previous = math.inf
    for packet in container.demux(stream):
        try:
            frames = packet.decode()
        except av.InvalidDataError:  # A live stream can start at any packet and can lose packets.
            continue
        for frame in frames:
            # Use arrival times for live sources, because a camera's clock may jump.
            now = time.monotonic() if is_live else timeline.advance(frame.time)
            # Stop skipping if frames are too sparse, or if they lack timestamps and must be counted.
            if frame.time is None or now - previous > 1 / fps:
                stream.codec_context.skip_frame = "DEFAULT"
            previous = now
            if sampler.sample(now):
                yield VideoFrame(time.time() if is_live else now, frame, downscale_frame(reformatter, frame))


def _describe_error(av: Any, error: Any, source: VideoSource, *, has_started: bool) -> str:
    """Return a readable description of an FFmpeg error. It omits the address, which may contain a password."""
    if isinstance(error, av.HTTPUnauthorizedError | av.HTTPForbiddenError):
        return "authentication failed; check the user name and password"
    if isinstance(error, av.InvalidDataError):
        is_truncated = source.kind is SourceKind.FILM and _is_mp4(source.name)
        return "the video is truncated or still being written" if is_truncated else "not a video or an image"
    if source.kind is SourceKind.DEVICE and error.errno in (errno.ENOTTY, errno.ENODEV, errno.EINVAL):
        return "not a video capture device"
    if source.kind is not SourceKind.FILM and error.errno == errno.EIO:  # FFmpeg reports an unknown host as EIO.
        return "the connection was lost" if has_started else "no such host, or no stream there"
    return str(error.strerror)


def _is_mp4(path: str) -> bool:
    """Return whether `path` is an MP4 file. Most recorders write its frame index last, so truncation is fatal."""
    with open(path, "rb") as file:
        return file.read(8)[4:] == b"ftyp"
