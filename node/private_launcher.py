"""Starts the private node as a daemon. `client/autostart.py` runs this in a new interpreter.

Many processes may do so at once, so the lock is taken before the slow imports. Standard output gets one line of JSON:
`{"data": ...}` once this process serves, `{}` if another node makes it unnecessary, or `{"error": ...}`.
"""

from __future__ import annotations

import json
import os
import sys
import time
from contextlib import suppress
from typing import Final

from ..common.private_node import RunDirectory, create_run_directory, default_data_root
from .private_lock import POLL_S, TAKEOVER_TIMEOUT_S, PrivateLock

# The lock's holder may be a private node that is starting or exiting.
LOCK_TIMEOUT_S: Final = TAKEOVER_TIMEOUT_S


def main() -> None:
    """Detach from the caller, which then has no child to reap, and run the private node until it exits."""
    if os.fork():
        os._exit(0)
    os.umask(0o077)
    try:
        root = default_data_root(os.environ)
        directory = create_run_directory(root)
        if not _acquire(directory):
            _report()
            return
        os.dup2(os.open(directory.log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), sys.stderr.fileno())
        from ..common.logs import configure_logging
        from .cli import run_event_loop
        from .private_process import serve

        configure_logging("text")
        run_event_loop(serve(directory, root, os.environ, lambda data: _report(data=str(data or ""))))
    except Exception as error:
        _report(error=str(error) or type(error).__name__)
        raise


def _acquire(directory: RunDirectory) -> bool:
    """Take the lock for the life of this process, or return False if another node serves the user."""
    lock, deadline = PrivateLock(directory), time.monotonic() + LOCK_TIMEOUT_S
    while not lock.try_acquire(is_private=True):
        if lock.is_held_by_regular_node or directory.is_serving():
            return False
        if time.monotonic() > deadline:
            raise TimeoutError(f"another process holds {directory.lock} but does not serve")
        time.sleep(POLL_S)
    return True


def _report(**outcome: str | None) -> None:
    with suppress(OSError):  # The caller has exited.
        os.write(sys.stdout.fileno(), json.dumps(outcome).encode() + b"\n")
