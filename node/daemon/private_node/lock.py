"""The lock that allows one private node per user, and with which a regular node takes over from it."""

from __future__ import annotations

import logging
import os
import re
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import lru_cache
from pathlib import Path
from typing import Final

from ....common import system
from ....common.private_node import RunDirectory, create_run_directory

POLL_S: Final = 0.02
# A private node needs up to 5 s to drain its requests, and another 5 s to move its memory to the disk.
TAKEOVER_TIMEOUT_S: Final = 15.0

_PRIVATE, _REGULAR = b"p", b"r"
_MOUNTS: Final = Path("/proc/self/mounts")
# With these mount options of NFS, Lustre and SMB, a lock excludes only the processes of one machine.
_LOCAL_LOCK_OPTIONS: Final = frozenset({"nolock", "local_lock=all", "local_lock=flock", "localflock", "nobrl"})

_log = logging.getLogger(__name__)


class PrivateLock:
    """An exclusive lock on a run directory, whose file says which kind of node holds it."""

    def __init__(self, directory: RunDirectory) -> None:
        self._directory = directory
        self._descriptor = self._open()

    def _open(self) -> int:
        self._directory.path.mkdir(mode=0o700, exist_ok=True)
        return os.open(self._directory.lock, os.O_RDWR | os.O_CREAT | system.O_NOFOLLOW, 0o600)

    def _is_current(self) -> bool:
        with suppress(OSError):
            return os.path.samestat(os.fstat(self._descriptor), self._directory.lock.stat())
        return False

    def try_acquire(self, *, is_private: bool) -> bool:
        """Take the lock until `close` or the end of the process, or return False if another process has it."""
        try:
            system.lock_file(self._descriptor, wait=False)
        except BlockingIOError:
            return False
        if not self._is_current():  # Another machine has removed the directory as stale.
            removed, self._descriptor = self._descriptor, self._open()
            os.close(removed)
            return False
        with suppress(OSError):  # The lock works on a full disk, too.
            os.pwrite(self._descriptor, _PRIVATE if is_private else _REGULAR, 0)
        return True

    @property
    def is_held_by_regular_node(self) -> bool:
        """Which kind of node made `try_acquire` fail."""
        return os.pread(self._descriptor, 1, 0) == _REGULAR

    def close(self) -> None:
        os.close(self._descriptor)


@lru_cache(1)
def are_locks_shared(path: Path) -> bool:
    """Return whether a lock under `path` excludes other machines, as far as the mount options tell."""
    options, longest, path = "", -1, Path(os.path.realpath(path))
    with suppress(OSError, ValueError):
        for line in os.fsdecode(_MOUNTS.read_bytes()).splitlines():
            _, escaped, _, mount_options, *_ = line.split(" ")
            mount_point = re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), escaped)
            if path.is_relative_to(mount_point) and len(mount_point) >= longest:
                options, longest = mount_options, len(mount_point)
    return _LOCAL_LOCK_OPTIONS.isdisjoint(options.split(","))


def remove_stale_run_directories(root: Path, own: RunDirectory) -> None:
    """Delete the run directories that no node holds. Every container leaves one, because it has a new host name."""
    for path in root.glob("run-" + "[0-9a-f]" * 8) if are_locks_shared(root) else ():
        if path != own.path and not path.is_symlink():
            with suppress(OSError), closing(PrivateLock(RunDirectory(path))) as lock:
                if lock.try_acquire(is_private=True):
                    shutil.rmtree(path)


@contextmanager
def displace_private_node(root: Path | None) -> Iterator[None]:
    """Block until the private node has freed its data directory under `root`, and keep it from starting again.

    No failure here prevents a regular node from starting.
    """
    with ExitStack() as stack:
        with suppress(OSError):
            directory = create_run_directory(root)
            lock, deadline = PrivateLock(directory), time.monotonic() + TAKEOVER_TIMEOUT_S
            stack.callback(lock.close)
            while not lock.try_acquire(is_private=False) and not lock.is_held_by_regular_node:
                if time.monotonic() > deadline:
                    _log.warning("the private node has not stopped, so it keeps its entries; see %s", directory.log)
                    break
                with suppress(FileNotFoundError):
                    directory.socket.unlink()
                    _log.info("taking over from the private node")
                time.sleep(POLL_S)
        yield
