"""Classifies a video source and derives a name for it that is safe to log."""

from __future__ import annotations

import os
import re
import stat
from dataclasses import dataclass, field
from enum import Enum, auto
from urllib.parse import quote, urlsplit

from ....common.text_files import name_invisible_character
from ....protocol.errors import InvalidValue
from ...errors import Unreadable

_LIVE_SCHEMES = ("rtsp", "rtsps", "rtmp", "rtmps")
_WEB_SCHEMES = ("http", "https")
_DEFAULT_PORTS = {"http": 80, "https": 443, "rtsp": 554, "rtsps": 322, "rtmp": 1935, "rtmps": 443}
_EXPECTED = "a video file, a directory, /dev/video0, rtsp://, rtmp://, http:// or https://"
# Matches only HOST:PORT, because camera URLs may carry passwords in the user info, the path or the query.
_HOST_PORT = re.compile(r"([\w.-]+|\[[0-9a-fA-F:.]+(%\w+)?\])(:\d{1,5})?", re.ASCII)
_AFTER_HOST = re.compile(r"[/?#]")
_RESERVED_IN_CREDENTIALS = re.compile(r"[/?#@\[\] ]")
_PASSWORD_HINT = "; if the password contains @, / or ?, write them as %40, %2F and %3F"
# A URL with a mistyped or missing scheme is taken for a path, which errors would otherwise quote.
_MISTYPED_URL = re.compile(r"^(rt[sm]p|http)s?(:|;|//)|:.*@|(password|passwd|pwd|token)=", re.IGNORECASE)


class SourceKind(Enum):
    """The type of a source, which determines how it is read."""

    FILM = auto()
    """A video file. Every sampled frame is delivered."""
    WEB = auto()
    """An HTTP URL, which may serve a video file, a live stream or a snapshot."""
    CAMERA = auto()
    """A live network stream. Frames are dropped if the consumer falls behind."""
    DEVICE = auto()
    FOLDER = auto()


@dataclass(frozen=True, slots=True)
class VideoSource:
    """A source that has been parsed but not opened."""

    kind: SourceKind
    address: str = field(repr=False)
    """The address to open. It may contain a password."""
    name: str
    """The name for logs and errors, without credentials."""
    hint: str = ""
    """Advice to append to the error if the source cannot be opened."""
    tls_verify: bool | str = True
    """How to verify the server's certificate; see `TlsVerify`."""
    is_endless: bool = False
    """Whether a URL is tried again even if it serves a video that ends."""

    @classmethod
    def from_file(cls, path: str) -> VideoSource:
        # The prefix stops FFmpeg from reading a colon in the name as a protocol.
        return cls(SourceKind.FILM, f"file:{path}", path)


def parse_source(text: str | os.PathLike[str]) -> VideoSource:
    """Parse a URL or path as a video source.

    Raises:
        InvalidValue: If the URL is unsupported or has an invisible character, or the path is malformed.
        Unreadable: If the path does not exist or is inaccessible.
    """
    text = os.fspath(text)
    scheme, separator, rest = text.partition("://")
    if separator:
        if invisible := name_invisible_character(text):
            raise InvalidValue(
                f"the source's URL or password contains the invisible character {invisible}. "
                "Type it again, or percent-encode the character if it belongs there."
            )
        return _parse_url(scheme.lower(), rest)
    try:
        mode = os.stat(text).st_mode
    except OSError as error:
        if _MISTYPED_URL.search(text):
            raise InvalidValue(f"the source is neither a file nor a valid URL: expected {_EXPECTED}") from None
        raise Unreadable.from_os_error(text, error) from None
    except ValueError:  # The path contains a NUL.
        raise InvalidValue(f"source {text!a:.80}: expected {_EXPECTED}") from None
    if stat.S_ISDIR(mode):
        return VideoSource(SourceKind.FOLDER, text, text)
    if stat.S_ISCHR(mode):
        return VideoSource(SourceKind.DEVICE, text, text)
    return VideoSource.from_file(text)


def find_endpoint(address: str) -> tuple[str, int]:
    """Return the lowercase host and the port of a URL. The host is empty if `address` has no valid one."""
    try:
        parts = urlsplit(address)
        return parts.hostname or "", parts.port or _DEFAULT_PORTS.get(parts.scheme, 0)
    except ValueError:
        return "", 0


def _parse_url(scheme: str, rest: str) -> VideoSource:
    """Parse the URL `scheme://rest`, percent-encoding any delimiters in its credentials."""
    credentials, location = _split_credentials(rest)
    # Without a host, FFmpeg would connect to localhost.
    if scheme not in _LIVE_SCHEMES + _WEB_SCHEMES or location[:1] in "/?#:":
        raise InvalidValue(f"source {scheme.partition(':')[0][:20]!a}://…: expected {_EXPECTED}")
    credentials = _RESERVED_IN_CREDENTIALS.sub(lambda match: quote(match[0], safe=""), credentials)
    is_ambiguous = "@" in location  # What looks like the host could be a part of the password.
    return VideoSource(
        SourceKind.CAMERA if scheme in _LIVE_SCHEMES else SourceKind.WEB,
        f"{scheme}://{credentials}@{location}" if credentials else f"{scheme}://{location}",
        f"{scheme}://{'…' if is_ambiguous else _find_host(location) or '…'}",
        _PASSWORD_HINT if is_ambiguous else "",
    )


def _split_credentials(rest: str) -> tuple[str, str]:
    """Split the part of a URL after `://` into its credentials and the remainder, which starts at the first valid host.

    A valid URL thus keeps its meaning, unless its fragment contains an `@`. Cameras have no use for fragments.
    """
    for at in (-1, *(match.start() for match in re.finditer("@", rest))):
        location = rest[at + 1 :]
        if _find_host(location) and "@" not in location.partition("#")[2]:
            return rest[: max(at, 0)], location
    credentials, _, location = rest.rpartition("@")
    return credentials, location


def _find_host(location: str) -> str | None:
    """Return the HOST:PORT at the start of `location`, or None if it is invalid."""
    host = _AFTER_HOST.split(location, maxsplit=1)[0]
    return host if _HOST_PORT.fullmatch(host) else None
