"""Runs part of a test in a forked process, as another client on the machine would."""

from __future__ import annotations

import os
import traceback
from collections.abc import Callable


def in_a_process(work: Callable[[], None]) -> int:
    """The id of a copy of this process that does `work`, and ends with status 0 if that raises nothing."""
    if (child := os.fork()) == 0:
        status = 1
        try:
            work()
            status = 0
        except BaseException:
            traceback.print_exc()  # pytest shows it
        finally:
            os._exit(status)
    return child
