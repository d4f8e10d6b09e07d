"""Creates the files of a directory store without any permission for other users, and explains a denied access.

obstore's own writes take their modes from the umask alone, which belongs to the whole process. Here, the umask, a
setgid directory and a default ACL still decide what the group may do. Nothing calls `chmod`, which some shares refuse.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import shlex
import sys
import threading
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import BinaryIO

from ...compat import aio
from ..atomic_write import GROUP_MODE
from ..users import find_user
from .base import DIRECTORY_CALLS_MAX, Buffer

_DIRECTORY_MODE = 0o770


def create_file(path: Path) -> BinaryIO:
    """Open a new file for writing. Raises `FileExistsError` if `path` exists."""
    return open(path, "xb", opener=partial(os.open, mode=GROUP_MODE))


def create_directories(ancestor: Path, path: Path) -> None:
    """Create each missing directory below `ancestor` down to `path`. `Path.mkdir` would give parents an open mode."""
    directory = ancestor
    for name in path.relative_to(ancestor).parts:
        directory /= name
        with suppress(FileExistsError):
            directory.mkdir(_DIRECTORY_MODE)


def explain_denial(root: Path) -> str:
    """Return why this user cannot use the store at `root` after a permission error, and the remedy."""
    if sys.platform == "win32":
        return f"this user lacks permission for files in {root}. Give it access to that directory and its contents"
    user = find_user(os.geteuid()).name
    try:
        group = root.stat().st_gid
    except OSError:
        closed = next(filter(os.path.exists, root.parents), root.parent)
        return f"user {user} may not enter {closed}. Move the store to a place that it can reach, such as /srv or /mnt"
    if group not in (os.getegid(), *os.getgroups()):
        group = os.getegid()
    path = shlex.quote(str(root))
    return (
        f"user {user} lacks permission for files in {root}. If other nodes use them, join their group (docs/cloud.md). "
        f"Otherwise, run: sudo chgrp -R {group} {path} && sudo chmod -R g+rwX {path}"
    )


class FileWriter:
    """Atomically replaces the files of a store.

    A write to a share that has gone away can block forever. Each one therefore has a daemon thread, which neither
    occupies the event loop's executor nor keeps the process from exiting.
    """

    def __init__(self) -> None:
        self._slots = asyncio.Semaphore(DIRECTORY_CALLS_MAX)

    async def write(self, root: Path, name: str, data: Buffer) -> None:
        """Create or replace the file `name` below `root`. Once it has started, this continues after a cancellation.

        Raises `OSError` if the file cannot be written.
        """
        loop = asyncio.get_running_loop()
        outcome: asyncio.Future[Exception | None] = loop.create_future()

        def finish(failure: Exception | None) -> None:
            self._slots.release()
            outcome.set_result(failure)

        def run() -> None:
            failure = None
            try:
                _replace_file(root, root / name, data)
            except Exception as error:
                failure = error
            with suppress(RuntimeError):  # The loop has closed.
                loop.call_soon_threadsafe(finish, failure)

        await self._slots.acquire()
        try:
            threading.Thread(target=run, name="directory-write", daemon=True).start()
        except RuntimeError as error:  # The process has reached its limit of threads.
            finish(OSError(str(error)))
        if (failure := await aio.shield(outcome)) is not None:
            raise failure


def _replace_file(root: Path, path: Path, data: Buffer) -> None:
    # obstore's listings, including those of earlier releases, skip a name that ends with # and digits.
    temporary = path.with_name(f"{path.name}#{secrets.randbits(63)}")
    try:
        file = create_file(temporary)
    except FileNotFoundError:
        create_directories(root, path.parent)
        file = create_file(temporary)
    try:
        with file:
            file.write(data)
        temporary.replace(path)
    except BaseException:
        with suppress(OSError):
            temporary.unlink()
        raise
