"""Gives a file one spelling on Windows, which ignores letter case, and expands what its shells leave to programs."""

from __future__ import annotations

import argparse
import glob
import ntpath
import os
import re
import socket
from functools import lru_cache
from urllib.parse import quote

from ...protocol.labels import split_file_uri
from ...protocol.names import is_name

FOLDERS_MAX = 64  # A scan needs only the folders above its current file.

_DRIVE_OR_SHARE = re.compile(r"/[A-Za-z]:/|///")
_HOME = re.compile(r"~(?=$|[/\\])")  # Other names that start with a tilde are ordinary on Windows.
_PATH_LISTS = ("images", "digests", "names")
_PATHS = (
    *("cluster_key", "config", "features", "file", "image", "input", "namespace"),
    *("out", "output", "plot", "sheet", "source", "tls_verify"),
)


def expand_arguments(arguments: argparse.Namespace) -> None:
    """Expand `~` in the arguments that are paths, and `*` and `?` in those that take several."""
    values = vars(arguments)
    for name in _PATHS:
        if values.get(name):
            values[name] = _expand_home(values[name])
    for name in _PATH_LISTS:
        if values.get(name):
            values[name] = [path for pattern in values[name] for path in _expand_wildcards(_expand_home(pattern))]


def _expand_home(path: str) -> str:
    return os.path.expanduser(path) if _HOME.match(path) else path


def _expand_wildcards(pattern: str) -> list[str]:
    """Return the matches, or else `pattern`. Unlike `*` and `?`, brackets can be part of a file's name."""
    if is_name(pattern) or not {"*", "?"}.intersection(pattern):
        return [pattern]
    return sorted(glob.glob(pattern.replace("[", "[[]"))) or [pattern]


def quote_windows_path(absolute: str) -> str:
    """Return `/C:/Photos/a.jpg` or `///server/share/a.jpg`, with each name as its folder lists it."""
    drive, rest = ntpath.splitdrive(absolute.replace("\\\\?\\UNC\\", "\\\\").removeprefix("\\\\?\\"))
    # Servers and shares cannot be listed.
    path = drive.upper() if drive.endswith(":") else _lower(drive).replace("\\", "/")
    for name in re.findall(r"[^/\\]+", rest):
        path += "/" + _spell(path + "/", name)
    return quote(os.fsencode(f"/{path}" if drive else path), safe="/:")


def _spell(folder: str, name: str) -> str:
    spellings = _list_spellings(folder).get(_lower(name), [])
    if name in spellings:
        return name
    if not os.path.lexists(folder + name):  # `--prune` must recognize a deleted folder in any spelling.
        return _lower(name)
    return spellings[0] if len(spellings) == 1 else name


@lru_cache(FOLDERS_MAX)
def _list_spellings(folder: str) -> dict[str, list[str]]:
    try:
        names = os.listdir(folder)
    except (OSError, ValueError):
        return {}
    spellings: dict[str, list[str]] = {}
    for name in names:
        spellings.setdefault(_lower(name), []).append(name)
    return spellings


def _lower(name: str) -> str:
    """Return `name` in lowercase, except for letters such as İ, whose lowercase form would name another file."""
    if name.isascii():
        return name.lower()
    return "".join(letter.lower() if letter.lower().upper() == letter else letter for letter in name)


def restore_server(uri: str) -> str:
    """Return the quoted path in a URI of this device. Release 0.6.0 appended a share's server to the host name."""
    host, path = split_file_uri(uri)
    server = host.removeprefix(quote(socket.gethostname()))
    if server in ("", host) or _DRIVE_OR_SHARE.match(path):
        return path
    return f"///{server}{path}"
