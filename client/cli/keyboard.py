"""Reads single keys from the terminal, without Enter, while a command shows something live."""

from __future__ import annotations

import asyncio
import os
import sys
import termios
import tty
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def keys() -> Iterator[asyncio.Queue[str]]:
    """The keys pressed from now on; none without a terminal, or in the background. Afterwards it is as it was."""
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
        else:  # the terminal is gone
            loop.remove_reader(terminal)

    before = termios.tcgetattr(terminal)
    tty.setcbreak(terminal)
    try:
        loop.add_reader(terminal, read)
        yield pressed
    finally:
        loop.remove_reader(terminal)
        termios.tcsetattr(terminal, termios.TCSADRAIN, before)


def _is_in_background(terminal: int) -> bool:
    """Whether the shell runs this as a job in the background: the system would stop it for changing the terminal."""
    try:
        return os.tcgetpgrp(terminal) != os.getpgrp()
    except OSError:  # it is the terminal of no shell
        return False
