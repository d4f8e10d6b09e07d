"""Describes the file or camera that an image came from."""

from __future__ import annotations

import re
import socket
from datetime import datetime
from typing import TYPE_CHECKING
from urllib.parse import unquote

from ...protocol.labels import split_file_uri
from .device_id import find_device_id

if TYPE_CHECKING:
    from ...protocol.labels import ImageLabel

NO_LABEL = "(no label)"
# A label spells the undecodable byte E9 of a file name as `\udce9`, whereas commands show it as `\xe9`.
_UNDECODABLE_BYTE = re.compile(r"\\udc([89a-f][0-9a-f])")


def format_label(label: ImageLabel) -> str:
    """Return a label's text for a pipe, with local times in a form that `--since` accepts."""
    span = () if label.time is None else label.span
    times = dict.fromkeys(datetime.fromtimestamp(time_s).astimezone().isoformat(timespec="seconds") for time_s in span)
    return " ".join(filter(None, [label.name, label.camera, " to ".join(times)]))


def describe_label(label: ImageLabel, *, shows_file_time: bool) -> str:
    """Return a label's text for people."""
    parts = [describe_name(label), label.camera]
    if shows_file_time or not label.uri:
        parts.append(describe_period(label))
    return " ".join(filter(None, parts))


def describe_name(label: ImageLabel) -> str:
    """Return a label's name for people. A file on another device, where it was typed differently, is HOST:PATH."""
    host, path = locate_file(label)
    return f"{host}:{path}" if host else _UNDECODABLE_BYTE.sub(r"\\x\1", label.name)


def describe_period(label: ImageLabel) -> str:
    """Return a label's local time, such as `2026-03-01 09:00:05 to 09:00:35`, or "" if it has none."""
    if label.time is None:
        return ""
    first, last = (datetime.fromtimestamp(int(time_s)) for time_s in label.span)
    if last <= first:
        return str(first)
    return f"{first} to {last.time() if last.date() == first.date() else last}"


def locate_file(label: ImageLabel) -> tuple[str, str]:
    """Return the host and the absolute path of a label's file. The host is "" for this device, as is a missing path."""
    host, path = (unquote(part, errors="surrogateescape") for part in split_file_uri(label.uri))
    return "" if is_own(label, find_device_id()) else host, path


def is_own(label: ImageLabel, device: str) -> bool:
    """Return whether the file of `label` is on this device, whose ID is `device`.

    A label without an ID must have the current host name, because a former one may now be that of a clone.
    """
    if label.device:
        return label.device == device
    return unquote(split_file_uri(label.uri)[0]) == socket.gethostname()
