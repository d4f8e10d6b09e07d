"""Unbuffered keyboard input for commands with a live display."""

from __future__ import annotations

import asyncio
import os
import sys
import termios
import tty
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def capture_keys() -> Iterator[asyncio.Queue[str]]:
    """Put the terminal in cbreak mode and yield a queue of key presses, restoring the mode on exit.

    The queue stays empty if standard input is not a terminal or the process runs in the background.
    """
    pressed: asyncio.Queue[str] = asyncio.Queue()
    if sys.stdin is None or not sys.stdin.isatty() or _is_in_background(sys.stdin.fileno()):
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

    saved_mode = termios.tcgetattr(terminal)
    tty.setcbreak(terminal)
    try:
        loop.add_reader(terminal, read)
        yield pressed
    finally:
        loop.remove_reader(terminal)
        termios.tcsetattr(terminal, termios.TCSADRAIN, saved_mode)


def _is_in_background(terminal: int) -> bool:
    """Return whether this process is a background job, which would be suspended if it changed the terminal mode."""
    try:
        return os.tcgetpgrp(terminal) != os.getpgrp()
    except OSError:  # Not a controlling terminal.
        return False
