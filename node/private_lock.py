"""The lock that allows one private node per user, and with which a regular node takes over from it."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from ..common import system
from ..common.private_node import RunDirectory, create_run_directory

POLL_S: Final = 0.02
# A private node needs up to 5 s to drain its requests, and another 5 s to move its memory to the disk.
TAKEOVER_TIMEOUT_S: Final = 15.0

_PRIVATE, _REGULAR = b"p", b"r"

_log = logging.getLogger(__name__)


class PrivateLock:
    """An exclusive lock on a run directory, whose file says which kind of node holds it."""

    def __init__(self, directory: RunDirectory) -> None:
        self._descriptor = os.open(directory.lock, os.O_RDWR | os.O_CREAT | system.O_NOFOLLOW, 0o600)

    def try_acquire(self, *, is_private: bool) -> bool:
        """Take the lock until `close` or the end of the process, or return False if another process has it."""
        try:
            system.lock_file(self._descriptor, wait=False)
        except BlockingIOError:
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
