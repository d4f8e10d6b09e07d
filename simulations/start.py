"""The `edgecache-sim` entry point, which handles Ctrl-C while the simulator is being imported."""

from __future__ import annotations

from ..common.startup import guard_imports


def main() -> int:
    """Run the command line and return its exit status. Ctrl-C during the imports exits with status 130."""
    with guard_imports():
        from .cli import main as run
    return run()
