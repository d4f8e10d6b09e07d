"""Chooses the reader for a video source."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from .camera import Camera
from .folder import Folder
from .recordings import read_video
from .sources import SourceKind, VideoSource

if TYPE_CHECKING:
    from .raw_frames import RawFrame
    from .threaded_iterator import ThreadedIterator


def read_frames(source: VideoSource, fps: float, reader: ThreadedIterator[RawFrame]) -> Iterator[RawFrame]:
    """Return the frames of `source`, sampled at `fps`.

    Iterating blocks, belongs on the thread of `reader`, and raises `Unreadable` if the source cannot be opened.
    """
    if source.kind is SourceKind.FILM:
        return read_video(source, fps)
    if source.kind is SourceKind.FOLDER:
        return Folder(source.address, fps).read(reader.wait)
    return Camera(source, fps, reader).read()
