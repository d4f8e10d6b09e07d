"""How edgecache's own programs import their modules. This changes the whole process, so the library must not use it."""

from __future__ import annotations

import contextlib
import gc
import os
import signal
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

# By default, numpy's idle threads spin for about 0.15 s after its import and each product. This allows 2¹⁶ cycles.
BLAS_VARIABLES = {"OPENBLAS_THREAD_TIMEOUT": "16"}


@contextlib.contextmanager
def guard_imports() -> Iterator[None]:
    """Make the imports within the block cheaper, and make Ctrl-C there exit with status 130 and no traceback.

    OpenBLAS reads its variables once, when it is loaded. They are removed afterward, so child processes do not inherit
    them. Call this on the main thread, before starting any other.
    """
    # A script's background jobs ignore SIGINT, and a node has its own handler.
    has_default_handler = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if has_default_handler:
        signal.signal(signal.SIGINT, lambda *_: os._exit(130))
    added = {name: value for name, value in BLAS_VARIABLES.items() if name not in os.environ}
    os.environ.update(added)
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()  # Imported objects are never freed, so later collections and the one at exit need not scan them.
        gc.enable()
        for name in added:
            del os.environ[name]
        if has_default_handler:
            signal.signal(signal.SIGINT, signal.default_int_handler)
