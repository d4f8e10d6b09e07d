"""Classifies a video source and derives a name for it that is safe to log."""

from __future__ import annotations

import os
import re
import stat
from dataclasses import dataclass
from enum import Enum, auto

from ...protocol.errors import InvalidValue
from ..images.files import Unreadable

_LIVE_SCHEMES = ("rtsp", "rtsps", "rtmp", "rtmps")
_WEB_SCHEMES = ("http", "https")
_EXPECTED = "a video file, a directory, /dev/video0, rtsp://, rtmp://, http:// or https://"
# Matches only HOST:PORT, because camera URLs may carry passwords in the user info, the path or the query.
_HOST_PORT = re.compile(r"([\w.-]+|\[[0-9a-fA-F:.]+\])(:\d{1,5})?", re.ASCII)


class SourceKind(Enum):
    """The type of a source, which determines how it is read."""

    FILM = auto()
    """A video file. Every sampled frame is delivered."""
    WEB = auto()
    """An HTTP URL, which may serve either a video file or a live stream."""
    CAMERA = auto()
    """A live network stream. Frames are dropped if the consumer falls behind."""
    DEVICE = auto()
    FOLDER = auto()


@dataclass(frozen=True, slots=True)
class VideoSource:
    """A source that has been parsed but not opened."""

    kind: SourceKind
    address: str
    """The address to open. It may contain a password."""
    name: str
    """The name for logs and errors, without credentials."""


def parse_source(text: str | os.PathLike[str]) -> VideoSource:
    """Parse a URL or path as a video source.

    Raises:
        InvalidValue: If the URL is unsupported or the path is malformed.
        Unreadable: If the path does not exist or is inaccessible.
    """
    text = os.fspath(text)
    scheme, separator, rest = text.partition("://")
    if separator:
        scheme = scheme.lower()
        if (
            scheme not in _LIVE_SCHEMES + _WEB_SCHEMES or rest[:1] in "/?#"
        ):  # Without a host, FFmpeg would connect to localhost.
            raise InvalidValue(f"source {scheme[:20]!a}://…: expected {_EXPECTED}")
        return VideoSource(
            SourceKind.CAMERA if scheme in _LIVE_SCHEMES else SourceKind.WEB,
            f"{scheme}://{rest}",
            f"{scheme}://{_extract_host(rest)}",
        )
    try:
        mode = os.stat(text).st_mode
    except OSError as error:
        raise Unreadable.from_os_error(text, error) from None
    except ValueError:  # The path contains a NUL.
        raise InvalidValue(f"source {text!a:.80}: expected {_EXPECTED}") from None
    if stat.S_ISDIR(mode):
        return VideoSource(SourceKind.FOLDER, text, text)
    if stat.S_ISCHR(mode):
        return VideoSource(SourceKind.DEVICE, text, text)
    # The prefix stops FFmpeg from reading a colon in the name as a protocol.
    return VideoSource(SourceKind.FILM, f"file:{text}", text)


def _extract_host(rest: str) -> str:
    """Return HOST:PORT from the part of a URL after `://`, or `…` if the result might contain a password."""
    host = re.split(r"[/?#]", rest.rpartition("@")[2], maxsplit=1)[0]
    return host if _HOST_PORT.fullmatch(host) else "…"
