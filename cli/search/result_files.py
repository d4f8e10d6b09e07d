"""Finds the picture of a search result among the files that this user can read. Nodes store no images."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import IO, TYPE_CHECKING, NamedTuple

from ...client.errors import Unreadable
from ...protocol.keys import digest_of
from ..support.inputs import FILE_BYTES_MAX, is_regular_file, read_contents, read_with
from ..support.label_text import NO_LABEL, describe_name, describe_period, locate_file

if TYPE_CHECKING:
    from ...protocol.labels import ImageLabel

UNDECODABLE = "File cannot be decoded"

_VIDEO_FRAME = re.compile(r".* at \d+\.\d s", re.DOTALL)  # The name that `watch` gives the frame of a recording.


class ResultFile(NamedTuple):
    """A file that may be a result's image. `host` is "" for this device."""

    name: str
    path: str = ""
    host: str = ""
    sighting: str = ""
    label: ImageLabel | None = None


def list_files(labels: Sequence[ImageLabel], paths: Sequence[str] = ()) -> list[ResultFile]:
    """Return the files to try. Another device's path is among them, because it may be on a shared drive."""
    files = [ResultFile(path, os.path.abspath(path)) for path in paths]
    for label in labels:
        host, path = locate_file(label)
        if path or (label.name and not _VIDEO_FRAME.fullmatch(label.name)):
            path = path or os.path.abspath(label.name)
            files.append(ResultFile(describe_name(label), path, host, _describe_sighting(label), label))
    return files


async def find_picture(
    digest: str, labels: Sequence[ImageLabel], paths: Sequence[str] = ()
) -> tuple[ResultFile, bytes | str]:
    """Return the first regular file that still has the hexadecimal `digest`, and its contents.

    If there is none, return what the result is called, and the reason in place of the contents.
    """
    failures = []
    for file in list_files(labels, paths):
        contents = await _read_unchanged(file.path, digest)
        if isinstance(contents, bytes):
            return file, contents
        failures.append((file, "On another device" if file.host else contents))
    if failures:
        return failures[0]
    if not labels:
        return ResultFile(NO_LABEL), "File is unknown"
    label = labels[0]
    sighting = _describe_sighting(label) if label.name else describe_period(label)
    return ResultFile(describe_name(label) or label.camera, sighting=sighting), "Video frames are not stored"


def _describe_sighting(label: ImageLabel) -> str:
    """Return the camera and the time of a video frame, or "" for a photograph."""
    return f"{label.camera} {describe_period(label)}".rstrip() if label.camera else ""


async def _read_unchanged(path: str, digest: str) -> bytes | str:
    """Return the contents of `path` if they have `digest`, or else the reason. A hung share blocks only a thread."""

    def read(file: IO[bytes]) -> bytes | str:
        contents = read_contents(path, file, FILE_BYTES_MAX)
        if isinstance(contents, bytes) and digest_of(contents).hex() == digest:
            return contents
        return "File has changed"

    if not await is_regular_file(path):  # A label could also name a pipe or a device.
        return "File is missing"
    try:
        return await read_with(path, read)
    except Unreadable:
        return "File cannot be read"
