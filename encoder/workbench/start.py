"""The entry point of `edgecache-encoder`: handles Ctrl-C while the slow imports run."""

from __future__ import annotations

from ...common.startup import guard_imports


def main() -> int:
    """Run the command and return its exit status. Ctrl-C during the imports exits immediately with status 130."""
    with guard_imports():
        from .cli import main as run
    return run()
