"""`edgecache-node` and `edgecache`: command lines and exit statuses."""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import sys
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine


def node_main() -> int:
    """Run a node; 0 after a graceful end, 1 when it cannot start, 2 for a wrong flag."""
    _end_on_signals()  # before the imports, which take most of a start
    from ..common import command_line

    command_line.prepare_streams()
    from ..common import logs
    from ..protocol.errors import EdgeCacheError, InvalidValue
    from . import config as configuration

    try:
        config = configuration.load(sys.argv[1:], os.environ)
    except InvalidValue as error:
        return _fail(2, error)
    logs.set_up(config.log_format)
    # What is imported stays: looking it through for garbage takes a fifth of the start, and time again and again later.
    gc.disable()
    from . import process  # after the flags, so that --help does not wait for it

    gc.freeze()
    gc.enable()
    try:
        _run(process.run(config, os.environ, lambda: configuration.load(sys.argv[1:], os.environ)))
    except InvalidValue as error:
        return _fail(2, error)
    except EdgeCacheError as error:
        return _fail(1, error)
    return 0


def _end_on_signals() -> None:
    """End the process at once on a signal: before a node starts and after it ends, no peer expects a goodbye."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: os._exit(0))


def _run(main: Coroutine[Any, Any, None]) -> None:
    import asyncio

    run: Callable[[Coroutine[Any, Any, None]], None] = asyncio.run
    with contextlib.suppress(ImportError):
        import uvloop

        run = uvloop.run
    try:
        run(main)
    finally:
        _end_on_signals()  # the event loop removed its handlers


def _fail(status: int, error: Exception) -> int:
    from ..common import logs

    print(f"edgecache-node: {logs.escaped(str(error))}", file=sys.stderr)
    return status
