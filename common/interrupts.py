"""Ctrl-C handling for commands that are still importing their modules."""

from __future__ import annotations

import contextlib
import os
import signal
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextlib.contextmanager
def exit_on_interrupt() -> Iterator[None]:
    """Make Ctrl-C within the block exit immediately with status 130 and no traceback."""
    # A script's background jobs ignore SIGINT.
    has_default_handler = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if has_default_handler:
        signal.signal(signal.SIGINT, lambda *_: os._exit(130))
    yield
    if has_default_handler:
        signal.signal(signal.SIGINT, signal.default_int_handler)
