"""Opens video sources with PyAV and explains FFmpeg's errors."""

from __future__ import annotations

import errno
from collections.abc import Callable, Mapping
from typing import Any

from ....common.extras import install_command
from ....protocol.errors import InvalidValue
from ...images.files import has_image_extension
from .sources import SourceKind, VideoSource

NOT_A_VIDEO = "not a video or an image"
AUTHENTICATION_FAILED = "authentication failed; check the user name and password"


def import_av() -> Any:
    """Import and return PyAV. Raises `InvalidValue` if it is not installed."""
    try:
        import av
    except ImportError:
        raise InvalidValue(f"videos and cameras need PyAV: {install_command('video')}") from None
    return av


def open_container(
    source: VideoSource,
    timeout_s: float | None = None,
    *,
    scan_for_jpegs: bool = False,
    network: Mapping[str, str] | None = None,
    fetch_playlist: Callable[..., Any] | None = None,
) -> Any:
    """Open `source`. With `scan_for_jpegs`, find frames by their JPEG markers and ignore everything between them.

    `network` holds FFmpeg's TLS and proxy options. With `fetch_playlist`, the source is HLS and is read through it.
    """
    address = source.address
    demuxer = "v4l2" if source.kind is SourceKind.DEVICE else None
    options = {"pattern_type": "none"}  # Otherwise `%20d` in the name of an image stands for a frame number.
    options.update(network or {})
    if source.address.startswith("rtsp"):
        options["rtsp_flags"] = "prefer_tcp"  # UDP loses packets.
    if source.kind is SourceKind.WEB:
        options["live_start_index"] = "-1"  # Join HLS at its newest segment.
        options["formatprobesize"] = "65536"  # The default of 1 MiB takes a slow MJPEG camera many seconds.
        # Hide the extension behind an empty fragment. It would select FFmpeg's image2 demuxer, which can request a URL
        # twice and leaks the connection if the response has no length.
        address += "#" if has_image_extension(address) else ""
    if scan_for_jpegs:
        demuxer, options["probesize"] = "mjpeg", "32"
    if fetch_playlist is not None:
        demuxer, options["http_persistent"] = "hls", "0"  # FFmpeg can reuse only its own connections.
    av = import_av()
    # PyAV 19 accepts metadata that is not UTF-8 by itself, and no longer has the argument.
    lenient = {"metadata_errors": "replace"} if _predates_pyav_19() else {}
    return av.open(address, format=demuxer, options=options, timeout=timeout_s, io_open=fetch_playlist, **lenient)


def _predates_pyav_19() -> bool:
    return int(import_av().__version__.partition(".")[0]) < 19


def is_image_sequence(container: Any) -> bool:
    """Return whether `container` holds plain images, for which FFmpeg invents timestamps and a duration."""
    name: str = container.format.name
    return name in ("image2", "mjpeg", "mpjpeg") or name.endswith("_pipe")


def has_timestamps(container: Any) -> bool:
    """Return whether the timestamps in `container` come from the source."""
    return not (is_image_sequence(container) or container.format.flags & import_av().format.Flags.no_timestamps.value)


def describe_error(error: Any, source: VideoSource, *, has_started: bool = False) -> str:
    """Return a readable description of an FFmpeg error. It omits the address, which may contain a password."""
    av = import_av()
    if isinstance(error, av.HTTPUnauthorizedError | av.HTTPForbiddenError):
        may_need_md5 = isinstance(error, av.HTTPUnauthorizedError) and _predates_pyav_19()  # It lacks SHA-256 Digest.
        return AUTHENTICATION_FAILED + (", and that the camera's digest algorithm is MD5" if may_need_md5 else "")
    if isinstance(error, av.InvalidDataError):
        is_truncated = source.kind is SourceKind.FILM and _is_mp4(source.name)
        return "the video is truncated or still being written" if is_truncated else NOT_A_VIDEO
    if source.kind is SourceKind.DEVICE and error.errno in (errno.ENOTTY, errno.ENODEV, errno.EINVAL):
        return "not a video capture device"
    if source.kind is not SourceKind.FILM and error.errno == errno.EIO:  # FFmpeg reports an unknown host as EIO.
        return "the connection was lost" if has_started else "no such host, or no stream there"
    return str(error.strerror)


def _is_mp4(path: str) -> bool:
    """Return whether `path` is an MP4 file. Most recorders write its frame index last, so truncation is fatal."""
    try:
        with open(path, "rb") as file:
            return file.read(8)[4:] == b"ftyp"
    except OSError:
        return False
