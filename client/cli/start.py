"""Entry point of the `edgecache` command."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...common.interrupts import ending_at_once

if TYPE_CHECKING:
    pass


def client_main() -> int:
    """The client's command line."""
    with ending_at_once():
        from ...common import command_line

        command_line.prepare_streams()
        from .main import main
    return main()
