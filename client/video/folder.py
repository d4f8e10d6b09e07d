"""Watches a folder that fills with pictures, and takes each when it is complete."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from typing import TYPE_CHECKING

from ...protocol.http import PICTURE_BYTES_MAX
from ..images.files import Unreadable, pictures
from .shots import Photograph, Shot

if TYPE_CHECKING:
    from .handover import Handover

# A picture is complete if it has not changed from one look to the next.
LOOK_S = 0.25
# Looking through a million files takes seconds: so many times as long is waited.
_REST = 10

_log = logging.getLogger(__name__)


def photographs(folder: str, taker: Handover[Shot]) -> Iterator[Shot]:
    """Every picture in `folder` and those below, by name, and then each that comes or changes. Blocks."""
    done: dict[str, tuple[int, int]] = {}
    seen: dict[str, tuple[int, int]] = {}
    while True:
        started = time.monotonic()
        now = dict(_written(folder))
        for path, written in now.items():
            if seen.get(path) == written != done.get(path):
                done[path] = written
                if (shot := _photograph(path)) is not None:
                    yield shot
        done = {path: written for path, written in done.items() if path in now}
        seen = now
        if not taker.wait(max(LOOK_S, _REST * (time.monotonic() - started))):
            return


def _written(folder: str) -> Iterator[tuple[str, tuple[int, int]]]:
    """Each picture with its size and the time of its last change."""
    for path in pictures([folder]):
        if isinstance(path, Unreadable):  # a disk that is away comes back
            continue
        try:
            about = os.stat(path)
        except OSError:
            continue
        if about.st_size:
            yield path, (about.st_size, about.st_mtime_ns)


def _photograph(path: str) -> Photograph | None:
    try:
        with open(path, "rb") as file:
            about = os.fstat(file.fileno())
            if about.st_size <= PICTURE_BYTES_MAX:
                return Photograph(about.st_mtime, path, file.read())
        _log.warning("%s: %d bytes, and a node takes at most %d", path, about.st_size, PICTURE_BYTES_MAX)
    except OSError as error:
        _log.warning("%s: %s", path, error.strerror)
    return None
