"""Unbuffered keyboard input for commands with a live display."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from ...common import system


@contextmanager
def capture_keys() -> Iterator[asyncio.Queue[str]]:
    """Put the terminal in cbreak mode and yield a queue of key presses, restoring the mode on exit.

    The queue stays empty on Windows, in a background job, and if standard input is not a terminal.
    """
    pressed: asyncio.Queue[str] = asyncio.Queue()
    if sys.stdin is None or not sys.stdin.isatty():
        yield pressed
        return
    terminal = sys.stdin.fileno()
    loop = asyncio.get_running_loop()

    def read() -> None:
        key = os.read(terminal, 1)
        if key:
            pressed.put_nowait(key.decode("ascii", "replace"))
        else:  # The terminal was closed.
            loop.remove_reader(terminal)

    with system.cbreak_mode(terminal) as is_unbuffered, ExitStack() as stack:
        if is_unbuffered:
            loop.add_reader(terminal, read)
            stack.callback(loop.remove_reader, terminal)
        yield pressed
