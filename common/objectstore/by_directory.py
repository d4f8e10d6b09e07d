"""Objects in a directory, which may be on a NAS: while that is not mounted, another directory is in its place.

An empty mount point looks like a directory that nobody has used yet, and files that are written there fill the device's
own card. So edgecache leaves a marker in each directory that it uses. Once a node has seen the marker, it takes the
directory for unreachable while the marker is missing, like a bucket without a network. This does not help with a
directory that is new to a node: the node uses an empty one; it refuses one that does not exist, and never makes it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from ...protocol.errors import InvalidValue
from .by_obstore import in_directory
from .names import FEATURES, MARKER, MARKER_TEXT, PACKS
from .objects import AccessDenied, ObjectStoreError

if TYPE_CHECKING:
    from .by_obstore import ObstoreObjects
    from .objects import Buffer, Part

_log = logging.getLogger(__name__)


def opened(path: Path, *, was_used: bool) -> DirectoryObjects:
    """Open the objects in `path`; blocks. InvalidValue if it is no directory, unless it `was_used`: that may return."""
    objects = DirectoryObjects(path, was_used=was_used)
    try:
        if not was_used and not path.is_dir():
            is_there = path.exists()
            raise InvalidValue(
                f"{path} is no directory" if is_there else f"{path} does not exist: make it, or mount what it is on"
            )
        objects.look()
    except OSError as error:
        if not was_used:
            raise InvalidValue(f"{path} cannot be used: {error.strerror or error}") from None
        _log.warning("degraded: %s", error)
    return objects


def is_marked(path: Path) -> bool:
    """Whether a directory has the marker, so that a node that has used it can see later whether it is there."""
    try:
        return (path / MARKER).exists()
    except OSError:
        return False


def make(path: Path) -> None:
    """Make a directory, if need be, for a user who begins something new there. InvalidValue.

    Refuses if the last existing part of its path is an empty directory: an unmounted disk looks like that.
    """
    there = next(parent for parent in path.parents if parent.exists())
    try:
        if path.exists() or any(there.iterdir()):
            path.mkdir(parents=True, exist_ok=True)
            return
    except OSError as error:
        raise InvalidValue(f"{path} cannot be made: {error.strerror}") from None
    raise InvalidValue(f"{path} does not exist, and {there} is empty: mount what it is on, or make it")


def is_of_the_device(path: Path) -> bool:
    """Whether a directory is on the same disk as the system."""
    return path.stat().st_dev == os.stat("/").st_dev


class DirectoryObjects:
    """`Objects` in a directory, as long as the node finds the directory that it knows there."""

    def __init__(self, path: Path, *, was_used: bool) -> None:
        """`was_used`: the node has seen the marker there before."""
        self._path = path
        self._is_marked = was_used
        self._is_known = was_used  # by its marker, or by its features if it cannot be written
        self._objects: ObstoreObjects | None = None

    def look(self) -> ObstoreObjects:
        """Open the directory, and write the marker if it has none yet; blocks.

        ObjectStoreError if the directory is not there, or another is in its place.
        """
        marker = self._path / MARKER
        if not marker.exists():
            if self._is_known and not self._is_it_unmarked():
                raise ObjectStoreError(
                    f"{self._path} is not mounted, or was emptied: {MARKER} is missing, which edgecache left there; "
                    "to begin anew in this directory, create that file"
                )
            try:
                with contextlib.suppress(FileExistsError), marker.open("xb") as file:  # another node may be faster
                    file.write(MARKER_TEXT)
            except OSError as error:
                if not self._has_features():
                    raise ObjectStoreError(f"{self._path} cannot be written: {error.strerror}") from None
                if not self._is_known:
                    _log.warning("%s cannot be written (%s): its features are used", self._path, error.strerror)
        self._is_marked |= marker.exists()
        self._is_known = True
        if self._objects is None:
            self._objects = in_directory(self._path)
        return self._objects

    def _is_it_unmarked(self) -> bool:
        """Whether a directory without a marker is the right one nevertheless.

        It is if it has features, and this node has never seen a marker there. If the node has seen one, an older
        version, which leaves none, may have made the features, on a disk that was mounted after this node began in the
        empty mount point. But features on the device's own disk are then what such a version wrote while the other disk
        was not mounted.
        """
        return self._has_features() and not (self._is_marked and is_of_the_device(self._path))

    def _has_features(self) -> bool:
        return any((self._path / kind).is_dir() for kind in (FEATURES, PACKS))

    async def _opened(self) -> ObstoreObjects:
        if self._objects is not None:
            return self._objects
        return await asyncio.to_thread(self.look)

    async def _check(self) -> None:
        """Return if the directory is the right one; otherwise raise ObjectStoreError."""
        if not self._is_marked or await (await self._opened()).size(MARKER) is None:
            await asyncio.to_thread(self.look)

    async def open(self, name: str, start: int = 0, end: int | None = None, etag: str | None = None) -> Part | None:
        """As `Objects`."""
        part = await (await self._opened()).open(name, start, end, etag)
        if part is None:
            await self._check()
        return part

    async def size(self, name: str) -> int | None:
        """As `Objects`."""
        size = await (await self._opened()).size(name)
        if size is None:
            await self._check()
        return size

    async def put(self, name: str, data: Buffer) -> None:
        """As `Objects`. AccessDenied if the directory can only be read."""
        await self._check()
        try:
            await (await self._opened()).put(name, data)
        except ObjectStoreError as error:
            if self._is_marked:
                raise
            raise AccessDenied(str(error)) from None

    async def delete(self, names: Sequence[str]) -> None:
        """As `Objects`."""
        await (await self._opened()).delete(names)
        await self._check()

    async def list(self, prefix: str) -> AsyncIterator[tuple[str, int]]:
        """As `Objects`."""
        async for entry in (await self._opened()).list(prefix):
            yield entry
        await self._check()
