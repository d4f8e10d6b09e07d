"""Describes the file or camera that an image came from."""

from __future__ import annotations

import os
import re
import socket
import sys
from contextlib import suppress
from datetime import datetime, timezone
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

import msgspec

from ...protocol.labels import split_file_uri
from .device_id import find_device_id
from .windows_paths import restore_server

if TYPE_CHECKING:
    from ...protocol.labels import ImageLabel

NO_LABEL = "(no label)"
# A label spells the undecodable byte E9 of a file name as `\udce9`, whereas commands show it as `\xe9`.
_UNDECODABLE_BYTE = re.compile(r"\\udc([89a-f][0-9a-f])")


def format_label(label: ImageLabel) -> str:
    """Return a label's text for a pipe, with local times in a form that `--since` accepts."""
    span = () if label.time is None else label.span
    times = dict.fromkeys(_to_local_time(time_s).isoformat(timespec="seconds") for time_s in span)
    return " ".join(filter(None, [describe_name(label), label.camera, " to ".join(times)]))


def describe_label(label: ImageLabel, *, shows_file_time: bool) -> str:
    """Return a label's text for people."""
    parts = [describe_name(label), label.camera]
    if shows_file_time or not label.uri:
        parts.append(describe_period(label))
    return " ".join(filter(None, parts))


def describe_name(label: ImageLabel) -> str:
    """Return a name that leads to the label's file from the current directory, or HOST:PATH on another device.

    The stored name is what was typed in some other directory, so it is used only if the label has no path.
    """
    path = format_full_path(label)
    return abbreviate_path(path) if path else _UNDECODABLE_BYTE.sub(r"\\x\1", label.name)


def abbreviate_path(path: str) -> str:
    """Return the absolute `path` relative to the current directory if it is below that, and never like an option."""
    with suppress(OSError):  # The current directory has been deleted.
        path = path.removeprefix(os.path.join(os.getcwd(), ""))
    return os.path.join(os.curdir, path) if path.startswith("-") else path


def format_full_path(label: ImageLabel) -> str:
    """Return the absolute path of a label's file, HOST:PATH on another device, or "" if it has none."""
    host, path = locate_file(label)
    return f"{host}:{path}" if host else path


def format_exported_path(label: ImageLabel) -> str:
    """Return `format_full_path` as valid Unicode, which Parquet and most JSON parsers require."""
    return format_full_path(label).encode(errors="surrogateescape").decode(errors="backslashreplace")


def label_to_dict(label: ImageLabel) -> dict[str, Any]:
    """Return a label's fields for `--json`, with the path of its file."""
    return msgspec.structs.asdict(label) | {"path": format_exported_path(label)}


def describe_period(label: ImageLabel) -> str:
    """Return a label's local time, such as `2026-03-01 09:00:05 to 09:00:35`, or "" if it has none."""
    if label.time is None:
        return ""
    first, last = (_to_local_time(int(time_s)).replace(tzinfo=None) for time_s in label.span)
    if last <= first:
        return str(first)
    return f"{first} to {last.time() if last.date() == first.date() else last}"


def _to_local_time(time_s: float) -> datetime:
    # Windows cannot find the zone of a naive time in the first day of 1970, which is the date of all older photographs.
    return datetime.fromtimestamp(time_s, timezone.utc).astimezone()


def locate_file(label: ImageLabel) -> tuple[str, str]:
    """Return the host and the absolute path of a label's file. The host is "" for this device, as is a missing path."""
    host, path = (unquote(part, errors="surrogateescape") for part in split_file_uri(label.uri))
    if not is_own(label, find_device_id()):
        return host, path
    if sys.platform == "win32" and path:  # The URI has a slash before the drive or share.
        path = unquote(restore_server(label.uri), errors="surrogateescape")
        path = os.path.normpath(path.removeprefix("/"))
    return "", path


def is_own(label: ImageLabel, device: str) -> bool:
    """Return whether the file of `label` is on this device, whose ID is `device`.

    A label without an ID must have the current host name, because a former one may now be that of a clone.
    """
    if label.device:
        return label.device == device
    return unquote(split_file_uri(label.uri)[0]) == socket.gethostname()
