"""The entry point of `edgecache-node`."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from typing import TYPE_CHECKING, Any

from ..common.escaping import echo, escape_controls
from ..common.startup import guard_imports

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine


def node_main() -> int:
    """Run a node and return the exit status: 0 after a clean shutdown, 1 if it cannot start, 2 for a usage error."""
    if sys.platform == "win32":
        return _fail(1, OSError("Nodes need Linux or macOS. Run the node in WSL 2 or on another device."))
    _exit_on_signals()  # Before the imports, which dominate startup time.
    with guard_imports():
        from ..common import command_line

        command_line.prepare_streams()
        from ..common import logs, variables
        from ..protocol.errors import EdgeCacheError, InvalidValue
        from .daemon.user_settings import config as configuration

    try:
        config = configuration.load(sys.argv[1:], os.environ)
    except InvalidValue as error:
        return _fail(2, error)
    logs.configure_logging(config.log_format)
    variables.warn_about_unknown_variables()
    with guard_imports():
        from .daemon import process  # Imported late to keep --help fast.

    try:
        run_event_loop(process.run(config, os.environ, lambda: configuration.load(sys.argv[1:], os.environ)))
    except InvalidValue as error:
        return _fail(2, error)
    except EdgeCacheError as error:
        return _fail(1, error)
    return 0


def _exit_on_signals() -> None:
    """Exit immediately on SIGTERM or SIGINT. While no node is running, there are no peers to notify."""
    for number in (signal.SIGTERM, signal.SIGINT):
        signal.signal(number, lambda *_: os._exit(0))


def run_event_loop(main: Coroutine[Any, Any, None]) -> None:
    """Run `main` to completion, on uvloop if it is installed."""
    import asyncio

    run: Callable[[Coroutine[Any, Any, None]], None] = asyncio.run
    with contextlib.suppress(ImportError):
        import uvloop

        run = uvloop.run
    try:
        run(main)
    finally:
        _exit_on_signals()  # the event loop removed its handlers


def _fail(status: int, error: Exception) -> int:
    """Print `error` to stderr and return the exit code `status`."""

    echo(f"edgecache-node: {escape_controls(str(error))}", file=sys.stderr)
    return status
