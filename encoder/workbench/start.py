"""The entry point of `edgecache-encoder`: handles Ctrl-C while the slow imports run."""

from __future__ import annotations

import os
import signal


def main() -> int:
    """Run the command and return its exit status. Ctrl-C during the imports exits immediately with status 130."""
    # Background jobs of a shell script ignore SIGINT, and should continue to.
    handles_sigint = signal.getsignal(signal.SIGINT) is signal.default_int_handler
    if handles_sigint:
        signal.signal(signal.SIGINT, lambda *_: os._exit(130))
    from .cli import main as run

    if handles_sigint:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    return run()
