"""An object store in a directory, with protection against unmounted volumes such as a NAS.

An empty mount point looks like an unused directory, and writing to it would fill the device's own storage. edgecache
therefore puts a marker file in every directory that it uses. Once a node has seen the marker, it treats the store as
unreachable whenever the marker is missing. This cannot protect a directory on first use: a node accepts an empty
directory, but rejects a missing one and never creates it.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import secrets
import shlex
import sys
import threading
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from ...compat import aio
from ...protocol.errors import InvalidValue
from ..atomic_write import GROUP_MODE
from ..users import find_user
from .base import DIRECTORY_CALLS_MAX, Buffer, FileAccessDenied, ListedObject, ObjectStoreError
from .diagnostics import diagnose_file_error
from .names import FEATURES, MARKER, MARKER_TEXT, PACKS
from .obstore_adapter import open_local

if TYPE_CHECKING:
    from .base import ObjectStream
    from .obstore_adapter import ObstoreAdapter

_DIRECTORY_MODE = 0o770

_log = logging.getLogger(__name__)


def open_directory_store(path: Path, *, was_used: bool) -> DirectoryStore:
    """Open the store in `path`. This call blocks.

    Raises `InvalidValue` if `path` is not a usable directory. If the node has used it before (`was_used`), a warning is
    logged instead, because the volume may be mounted later.
    """
    store = DirectoryStore(path, was_used=was_used)
    try:
        with _explain_permissions(path):
            if not was_used and not _exists(path):
                raise InvalidValue(f"{path} does not exist. Create it or mount its volume.")
            if not was_used and not path.is_dir():
                raise InvalidValue(f"{path} is not a directory")
            store.attach()
    except OSError as error:
        if not was_used and isinstance(error, FileAccessDenied):
            raise InvalidValue(str(error)) from None
        if not was_used:
            raise InvalidValue(f"{path} cannot be used: {error.strerror or error}") from None
        _log.warning("degraded: %s", error)
    return store


def has_marker(path: Path) -> bool:
    """Return whether `path` contains the marker file that lets a node detect an unmounted volume."""
    try:
        return (path / MARKER).exists()
    except OSError:
        return False


def create_directory(path: Path) -> None:
    """Create `path` and its parents for a new store, unless it already exists.

    Raises `InvalidValue` if that fails, or if the nearest existing ancestor is empty and so may be an unmounted volume.
    """
    ancestor = next(filter(os.path.exists, path.parents))
    try:
        if _exists(path) or any(ancestor.iterdir()):
            create_directories(ancestor, path)
            return
    except OSError as error:
        raise InvalidValue(f"{path} cannot be created: {error.strerror}") from None
    raise InvalidValue(f"{path} does not exist, and {ancestor} is empty. Mount the volume or create the directory.")


def is_on_root_filesystem(path: Path) -> bool:
    """Return whether `path` is on the same file system as the root directory."""
    return path.stat().st_dev == os.stat("/").st_dev


def _exists(path: Path) -> bool:
    """Return whether `path` exists, or raise `OSError`. From Python 3.14 on, `Path.exists` hides a denied access."""
    try:
        path.stat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return True


@contextlib.contextmanager
def _explain_permissions(root: Path) -> Iterator[None]:
    """Turn a permission error in the store at `root` into a `FileAccessDenied` that names the remedy."""
    try:
        yield
    except (PermissionError, FileAccessDenied):
        raise FileAccessDenied(explain_denial(root)) from None


class DirectoryStore:
    """An `ObjectStore` in a directory. Operations raise `ObjectStoreError` while its volume is not mounted."""

    def __init__(self, path: Path, *, was_used: bool) -> None:
        """Create a store for `path`. `was_used` means that this node has seen the marker there before."""
        self._path = path
        self._is_marked = was_used
        self._is_known = was_used  # Recognized by its marker or, if it is read-only, by its features.
        self._backend: ObstoreAdapter | None = None
        self._root = path  # Once attached, this is without symlinks, which the backend resolves only once.
        self._writer = FileWriter()

    def attach(self) -> ObstoreAdapter:
        """Verify the directory, create its marker if necessary, and return the underlying store. This call blocks.

        Raises `ObjectStoreError` if the directory is missing, is not mounted, or is both empty and unwritable, and
        `PermissionError` if this user may not enter it, or may not write to it while it is empty.
        """
        marker = self._path / MARKER
        if not _exists(marker):
            if self._is_known and not self._is_valid_without_marker():
                raise ObjectStoreError(
                    f"{self._path} is not mounted, or was emptied: {MARKER} is missing. "
                    "Mount the volume, or create that marker file to start over in this directory."
                )
            try:
                with contextlib.suppress(FileExistsError), create_file(marker) as file:  # Another node may win.
                    file.write(MARKER_TEXT)
            except OSError as error:
                if not self._has_features():
                    if isinstance(error, PermissionError):
                        raise
                    raise ObjectStoreError(f"{self._path} cannot be written: {error.strerror}") from None
                if not self._is_known:
                    _log.warning("%s cannot be written (%s); using it read-only", self._path, error.strerror)
        self._is_marked |= marker.exists()
        self._is_known = True
        if self._backend is None:
            self._root = self._path.resolve()
            self._backend = open_local(self._root)
        return self._backend

    def _is_valid_without_marker(self) -> bool:
        """Return whether the directory is the real store even though it has no marker.

        It must contain features, which is sufficient if this node has never seen a marker there. Otherwise the node may
        have marked an empty mount point, over which a volume from an older release without markers was then mounted. In
        that case features on the root file system do not count: the older release wrote them while the volume was
        unmounted.
        """
        return self._has_features() and not (self._is_marked and is_on_root_filesystem(self._path))

    def _has_features(self) -> bool:
        return any((self._path / kind).is_dir() for kind in (FEATURES, PACKS))

    async def _get_backend(self) -> ObstoreAdapter:
        """Return the underlying store, opening it in a thread on first use."""
        if self._backend is not None:
            return self._backend
        return await asyncio.to_thread(self.attach)

    async def _check_mounted(self) -> None:
        """Raise `ObjectStoreError` unless the expected directory is mounted."""
        if not self._is_marked or await (await self._get_backend()).size(MARKER) is None:
            await asyncio.to_thread(self.attach)

    async def open(
        self, name: str, start: int = 0, end: int | None = None, etag: str | None = None
    ) -> ObjectStream | None:
        """Start reading a byte range. Return None only if the object is missing and the volume is mounted."""
        with _explain_permissions(self._path):
            part = await (await self._get_backend()).open(name, start, end, etag)
            if part is None:
                await self._check_mounted()
        return part

    async def size(self, name: str) -> int | None:
        """Return an object's size in bytes, or None if it is missing and the volume is mounted."""
        with _explain_permissions(self._path):
            size = await (await self._get_backend()).size(name)
            if size is None:
                await self._check_mounted()
        return size

    async def put(self, name: str, data: Buffer) -> None:
        """Check that the volume is mounted and write an object, for which other users get no permission."""
        with _explain_permissions(self._path):
            await self._check_mounted()
            try:
                await self._writer.write(self._root, name, data)
            except PermissionError:
                raise
            except OSError as error:
                action = f"cannot write {self._path / name}"
                diagnosis = diagnose_file_error(error.errno, error.strerror or str(error), action)
                raise ObjectStoreError(diagnosis.message) from None

    async def delete(self, names: Sequence[str]) -> None:
        """Delete objects, then check that the volume is mounted."""
        with _explain_permissions(self._path):
            await (await self._get_backend()).delete(names)
            await self._check_mounted()

    async def list(self, prefix: str) -> AsyncIterator[ListedObject]:
        """Yield each object under `prefix`, then check that the volume is mounted."""
        with _explain_permissions(self._path):
            async for entry in (await self._get_backend()).list(prefix):
                yield entry
            await self._check_mounted()

    async def list_folders(self, prefix: str) -> Sequence[str]:
        """Return the folders directly under `prefix`, including empty ones, if the volume is mounted."""
        with _explain_permissions(self._path):
            folders = await (await self._get_backend()).list_folders(prefix)
            await self._check_mounted()
        return folders


def create_file(path: Path) -> BinaryIO:
    """Open a new file for writing, with no permission for other users. Raises `FileExistsError` if `path` exists.

    obstore's own writes take their modes from the umask alone, which belongs to the whole process. Here, the umask, a
    setgid directory and a default ACL still decide what the group may do. Nothing calls `chmod`, which some shares
    refuse.
    """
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
