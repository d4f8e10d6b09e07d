"""`edgecache stop`, which stops the private node."""

from __future__ import annotations

import argparse
import json
import os
import time
from typing import Final

from ...common import private_node
from ...common.escaping import echo
from ..support.formatting import NOT_FOUND, SUCCESS, fail

POLL_S: Final = 0.02


def stop(arguments: argparse.Namespace) -> int:
    """Stop this machine's private node, and wait until it has saved its entries."""
    directory = private_node.find_run_directory(private_node.default_data_root(os.environ))
    was_running = directory is not None and directory.is_serving()
    if directory is not None and was_running:
        directory.socket.unlink(missing_ok=True)
        deadline = time.monotonic() + arguments.timeout
        while directory.is_locked() and not directory.is_serving():  # A running program may start the next one.
            if time.monotonic() > deadline:
                return fail(NOT_FOUND, f"the private node is still stopping; see {directory.log}")
            time.sleep(POLL_S)
    if arguments.json:
        echo(json.dumps({"stopped": was_running}))
    else:
        echo("stopped the private node" if was_running else "no private node is running")
    return SUCCESS
