"""What a SOURCE is: a film, a camera, a stream or a folder that fills with pictures, and what logs may call it."""

from __future__ import annotations

import os
import re
import stat
from dataclasses import dataclass
from enum import Enum, auto

from ...protocol.errors import InvalidValue
from ..images.files import Unreadable

_LIVE = ("rtsp", "rtsps", "rtmp", "rtmps")
_WEB = ("http", "https")
_EXPECTED = "a film, a folder, /dev/video0, rtsp://, rtmp://, http:// or https://"
# HOST:PORT and nothing else: cameras take passwords before it, behind it in the path and in the query.
_PLACE = re.compile(r"([\w.-]+|\[[0-9a-fA-F:.]+\])(:\d{1,5})?", re.ASCII)


class Kind(Enum):
    """What has to be done to get pictures out of it."""

    FILM = auto()
    """Has an end, and waits: every frame that was asked for is delivered."""
    WEB = auto()
    """A film or a camera, as its server says."""
    CAMERA = auto()
    """Goes on, and waits for nobody."""
    DEVICE = auto()
    FOLDER = auto()


@dataclass(frozen=True, slots=True)
class Source:
    """A source that may exist, in the words of the library that opens it."""

    kind: Kind
    address: str
    """May hold a password."""
    name: str
    """Holds none."""


def source_of(text: str | os.PathLike[str]) -> Source:
    """What `text` names. InvalidValue for what no stream is; Unreadable for a file that is not there."""
    text = os.fspath(text)
    scheme, mark, rest = text.partition("://")
    if mark:
        scheme = scheme.lower()
        if scheme not in _LIVE + _WEB or rest[:1] in "/?#":  # without a host FFmpeg would ask this machine
            raise InvalidValue(f"source {scheme[:20]!a}://…: expected {_EXPECTED}")
        return Source(Kind.CAMERA if scheme in _LIVE else Kind.WEB, f"{scheme}://{rest}", f"{scheme}://{_place(rest)}")
    try:
        mode = os.stat(text).st_mode
    except OSError as error:
        raise Unreadable.of(text, error) from None
    except ValueError:  # a NUL
        raise InvalidValue(f"source {text!a:.80}: expected {_EXPECTED}") from None
    if stat.S_ISDIR(mode):
        return Source(Kind.FOLDER, text, text)
    if stat.S_ISCHR(mode):
        return Source(Kind.DEVICE, text, text)
    return Source(Kind.FILM, f"file:{text}", text)  # else a colon in its name would make it a protocol


def _place(rest: str) -> str:
    """HOST:PORT of what stands behind `://`, or `…` if a password may be in it."""
    place = re.split(r"[/?#]", rest.rpartition("@")[2], maxsplit=1)[0]
    return place if _PLACE.fullmatch(place) else "…"
