"""Gets pictures out of a source, on a thread: decodes films and cameras with PyAV, and calls broken streams again."""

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

# A camera that says nothing for so long has gone.
SILENCE_S = 10.0
_PAUSE_FIRST_S, PAUSE_MAX_S = 1.0, 30.0
_FPS_USUAL = 25.0  # of films that do not say
# With so many frames for each that is looked at, those that no other frame needs are not even decoded, which saves up
# to half of the decoder's time. Where that leaves too few, all are decoded again.
_SPARE_FRAMES = 4

_log = logging.getLogger(__name__)


def shots(source: Source, fps: float, taker: Handover[Shot]) -> Iterator[Shot]:
    """Every picture that `source` has at `fps` frames a second, for `taker`. Blocks.

    Unreadable for what cannot be opened. A camera that was seen once is called again and again, with growing pauses.
    """
    if source.kind is Kind.FOLDER:
        yield from photographs(source.address, taker)
        return
    av = _av()
    pause_s, is_begun = _PAUSE_FIRST_S, False
    while True:
        reason, heard = "the stream ended", time.monotonic()
        try:
            with _opened(av, source) as container:
                taker.latest_only = source.kind in (Kind.CAMERA, Kind.DEVICE) or (
                    source.kind is Kind.WEB and container.duration is None
                )
                for shot in _decoded(av, container, source, fps, is_live=taker.latest_only):
                    pause_s, is_begun, heard = _PAUSE_FIRST_S, True, time.monotonic()
                    yield shot
        except av.FFmpegError as error:
            # Each protocol has an error of its own for a server that says nothing.
            is_silent = source.kind is not Kind.FILM and time.monotonic() - heard >= 0.9 * SILENCE_S
            reason = f"no picture for {SILENCE_S:g} s" if is_silent else _reason(av, error, source, is_begun=is_begun)
            if not (is_begun and taker.latest_only):
                raise Unreadable(source.name, reason) from None  # the error has the address, passwords and all
        if not is_begun:
            raise Unreadable(source.name, "no picture in it")
        if not taker.latest_only:
            return
        if pause_s == _PAUSE_FIRST_S:
            _log.warning("%s: %s; trying again", source.name, reason)
        if not taker.wait(pause_s):
            return
        pause_s = min(2 * pause_s, PAUSE_MAX_S)


def _av() -> Any:
    try:
        import av
    except ImportError:
        raise InvalidValue("films and cameras need PyAV: pip install 'edgecache[video]'") from None
    return av


def _opened(av: Any, source: Source) -> Any:
    if source.kind is Kind.FILM:
        return av.open(source.address)
    options = {}
    if source.address.startswith("rtsp"):
        options = {"rtsp_flags": "prefer_tcp"}  # datagrams that are lost leave grey smears, which would be encoded
    return av.open(
        source.address,
        format="v4l2" if source.kind is Kind.DEVICE else None,
        options=options,
        timeout=(SILENCE_S, SILENCE_S),
    )


def _decoded(av: Any, container: Any, source: Source, fps: float, *, is_live: bool) -> Iterator[Shot]:
    stream = container.streams.best("video")
    if stream is None:
        raise Unreadable(source.name, "no video in it")
    if stream.codec_context is None:
        raise Unreadable(source.name, "a kind of video that PyAV cannot decode")
    frame_s = 1 / float(stream.average_rate or stream.guessed_rate or _FPS_USUAL)
    timeline, sampler, reformatter = Timeline(frame_s), Sampler(fps, frame_s), av.video.reformatter.VideoReformatter()
    if _SPARE_FRAMES * fps * frame_s <= 1:
        stream.codec_context.skip_frame = "NONREF"
    before = math.inf
    for packet in container.demux(stream):
        try:
            frames = packet.decode()
        except av.InvalidDataError:  # a camera's stream begins anywhere, and parts of it are lost
            continue
        for frame in frames:
            # A camera's own clock may jump, and its frames come when they come.
            now = time.monotonic() if is_live else timeline.at(frame.time)
            # Also without times of their own, since each frame counts then.
            if frame.time is None or now - before > 1 / fps:
                stream.codec_context.skip_frame = "DEFAULT"
            before = now
            if sampler.takes(now):
                yield Decoded(time.time() if is_live else now, frame, small_copy(reformatter, frame))


def _reason(av: Any, error: Any, source: Source, *, is_begun: bool) -> str:
    """Why a source cannot be read, without its address."""
    if isinstance(error, av.HTTPUnauthorizedError | av.HTTPForbiddenError):
        return "another user or password is needed"
    if isinstance(error, av.InvalidDataError):
        is_cut = source.kind is Kind.FILM and _is_mp4(source.name)
        return (
            "its end is missing: the film was cut off, or is still written"
            if is_cut
            else "neither a film nor a picture"
        )
    if source.kind is Kind.DEVICE and error.errno in (errno.ENOTTY, errno.ENODEV, errno.EINVAL):
        return "no camera, or one that gives no pictures"
    if source.kind is not Kind.FILM and error.errno == errno.EIO:  # all that FFmpeg says of an unknown host
        return "the connection broke off" if is_begun else "no such host, or no stream there"
    return str(error.strerror)


def _is_mp4(path: str) -> bool:
    """Whether a film has its list of frames at the end, as most cameras and recorders write it."""
    with open(path, "rb") as file:
        return file.read(8)[4:] == b"ftyp"
