"""Entry point of the `edgecache` command."""

from __future__ import annotations

from ...common.interrupts import exit_on_interrupt


def client_main() -> int:
    """Run the `edgecache` command and return its exit status. Ctrl-C during imports exits without a traceback."""
    with exit_on_interrupt():
        from ...common import command_line

        command_line.prepare_streams()
        from .main import main
    return main(import_guard=exit_on_interrupt)
