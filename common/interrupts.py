"""Ctrl-C handling for commands that are still importing their modules."""

from __future__ import annotations

import contextlib
import os
import signal
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextlib.contextmanager
def ending_at_once() -> Iterator[None]:
    """Let Ctrl-C end a command that is still importing with status 130, without a traceback."""
    is_heard = signal.getsignal(signal.SIGINT) is signal.default_int_handler  # not in a script's background
    if is_heard:
        signal.signal(signal.SIGINT, lambda *_: os._exit(130))
    yield
    if is_heard:
        signal.signal(signal.SIGINT, signal.default_int_handler)
