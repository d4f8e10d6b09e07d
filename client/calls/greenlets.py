"""Keeps the synchronous client working under gevent, whose threads are greenlets that share one real thread.

`gunicorn --preload` imports the application first and patches the standard library later, in each worker. A lock or
queue that was bound at import then blocks the real thread, and with it the greenlet that it is waiting for.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from collections.abc import Callable
from typing import Any
from weakref import WeakKeyDictionary

from ...common.system import is_patched_by_gevent

_switchers: WeakKeyDictionary[Any, _LoopSwitcher] = WeakKeyDictionary()  # By gevent's hub, which is per real thread.


class ProcessLock:
    """Provides a module's lock, which is created again after a fork and after gevent has patched `threading`."""

    def __init__(self) -> None:
        self._locks: dict[tuple[int, object], threading.Lock] = {}

    def get(self) -> threading.Lock:
        return self._locks.setdefault((os.getpid(), threading.Lock), threading.Lock())


def run_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Run `loop` until it is stopped, then close it. Under gevent, it counts as running only in the calling greenlet.

    asyncio records one running loop per real thread. It would refuse to run a second client's loop or the program's
    own, and frameworks would take every request for async code.
    """
    if is_patched_by_gevent("threading"):
        greenlet = sys.modules["greenlet"]
        hub = sys.modules["gevent"].get_hub()
        if hub not in _switchers:
            _switchers[hub] = _LoopSwitcher(greenlet.gettrace())
            greenlet.settrace(_switchers[hub])
        _switchers[hub].add(greenlet.getcurrent())
    loop.run_forever()
    loop.close()


class _LoopSwitcher:
    """A greenlet trace function that gives some greenlets a running loop of their own. The others share theirs."""

    def __init__(self, previous: Callable[[str, Any], object] | None) -> None:
        self._previous = previous
        # The loop to restore when each greenlet is next entered or left.
        self._saved: WeakKeyDictionary[Any, asyncio.AbstractEventLoop | None] = WeakKeyDictionary()

    def add(self, current: Any) -> None:
        self._saved[current] = None
        self._swap(current)

    def __call__(self, event: str, origin_and_target: Any) -> None:
        for greenlet in origin_and_target:
            if greenlet in self._saved:
                self._swap(greenlet)
        if self._previous is not None:
            self._previous(event, origin_and_target)

    def _swap(self, greenlet: Any) -> None:
        running = asyncio._get_running_loop()  # noqa: SLF001 (asyncio exports these two for event loop authors)
        asyncio._set_running_loop(self._saved[greenlet])  # noqa: SLF001
        self._saved[greenlet] = running
