"""The start of `edgecache-sim`, before its imports."""

from __future__ import annotations

from ..common.interrupts import ending_at_once


def main() -> int:
    """Run the command line; 130 if Ctrl-C interrupts the imports."""
    with ending_at_once():
        from .cli import main as run
    return run()
