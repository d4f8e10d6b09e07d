"""Small private files in the data directory: replaced whole or not at all, never through a symlink.

A link planted in the data directory could otherwise make the node overwrite a file elsewhere, or send it to peers.
These calls block, each with an fsync that takes 100 ms and more on an SD card: keep them off the event loop, as
`SmallFiles` does.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

import msgspec

# After a failure, how long to leave the disk alone: each attempt makes and deletes a file, and flash wears.
RETRY_S = 30.0

_T = TypeVar("_T")

_log = logging.getLogger(__name__)


def read_small_file(path: Path, bytes_max: int) -> bytes | None:
    """The content of a regular file; None if there is none. OSError for a symlink, or if it is over `bytes_max`."""
    try:
        # Without O_NONBLOCK a fifo placed here would block the start for ever.
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError:
        return None
    with os.fdopen(descriptor, "rb") as file:
        content = file.read(bytes_max + 1)
    if len(content) > bytes_max:
        raise OSError(f"{path}: more than {bytes_max} bytes")
    return content


def replace_small_file(path: Path, content: bytes) -> None:
    """Replace the file by one with `content`, readable by its owner only; a power cut leaves the old or the new one.

    One writer at a time: between processes, the lock on the data directory ensures it. OSError as the disk reports it.
    """
    fresh = path.with_name(path.name + ".tmp")
    fresh.unlink(missing_ok=True)
    descriptor = os.open(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        fresh.rename(path)
    except OSError:
        fresh.unlink(missing_ok=True)
        raise
    directory = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(directory)  # without this a power cut can undo the rename
    finally:
        os.close(directory)


def set_aside(path: Path, why: object) -> None:
    """Rename an unusable file to `NAME.corrupt`, so that its owner can inspect it, and log that."""
    aside = path.with_name(path.name + ".corrupt")
    try:
        path.rename(aside)
    except OSError as error:
        _log.warning("%s cannot be used (%s), nor set aside (%s)", path, why, error)
    else:
        _log.warning("%s cannot be used (%s): set aside as %s", path, why, aside.name)


def decoded_small_file(path: Path, bytes_max: int, decode: Callable[[bytes], _T]) -> _T | None:
    """What `decode` makes of the file; None if there is none, or it cannot be used, which the log says.

    A file that `decode` does not understand is set aside.
    """
    try:
        content = read_small_file(path, bytes_max)
        return None if content is None else decode(content)
    except PermissionError as error:
        _log.warning("%s cannot be read: %s", path, error)
    except (OSError, msgspec.DecodeError) as error:
        set_aside(path, error)
    return None


class SmallFiles:
    """Writes some small files on a thread, again and again; the log has only the first of several failures."""

    def __init__(self, what: str) -> None:
        """`what` is not remembered if the disk fails, in the words of the log."""
        self.lock = asyncio.Lock()
        """Hold it from reading the state that you save until it is written: there may be one writer at a time."""
        self._what = what
        self._is_failing = False
        self._retry_at = 0.0

    @property
    def are_due(self) -> bool:
        """Whether to write what has changed: False for a while after a failure."""
        return asyncio.get_running_loop().time() >= self._retry_at

    async def replace(self, path: Path, content: bytes) -> bool:
        """Replace the file; whether the disk holds it now. A cancelled call ends only when the thread has."""
        writing = asyncio.ensure_future(asyncio.to_thread(replace_small_file, path, content))
        try:
            await asyncio.shield(writing)
        except OSError as error:
            if not self._is_failing:
                _log.warning("%s are not remembered: %s cannot be written (%s)", self._what, path, error)
            self._is_failing = True
            self._retry_at = asyncio.get_running_loop().time() + RETRY_S
            return False
        except asyncio.CancelledError:
            await asyncio.wait({writing})  # else the next writer would take its unfinished file
            raise
        self._is_failing = False
        return True
