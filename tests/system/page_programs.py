"""Stands in for the programs that the pages name: `python page_programs.py NAME ARGUMENT...`.

Nodes never exit, and simulations and encoder benchmarks take minutes, so only their arguments are checked.
"""

from __future__ import annotations

import ast
import inspect
import json
import multiprocessing
import os
import runpy
import shlex
import sys
from importlib.util import find_spec
from pathlib import Path

import edgecache
from edgecache.cli import main as cli
from edgecache.cli import parser
from edgecache.cli.support import node_choice
from edgecache.client.transports import http
from edgecache.compat import aio
from edgecache.encoder.workbench import cli as workbench
from edgecache.node.daemon.user_settings import config
from edgecache.simulations import cli as simulations

PROGRAMS = ("edgecache", "edgecache-node", "edgecache-sim", "edgecache-encoder", "python", "python3", "run-blocks")
URL_VARIABLE = "NODE_OF_THE_PAGES"  # the node that clients find on this device

# What a fork server should import, so that each program starts at once.
MODULES = (cli.__name__, workbench.__name__, config.__name__, simulations.__name__, "edgecache.client.sync")


def install(directory: Path, python: str) -> None:
    """Write an executable for each of PROGRAMS, which runs this file with the interpreter `python`."""
    for name in PROGRAMS:
        program = directory / name
        program.write_text(f'#!/bin/sh\nexec {shlex.join([python, __file__, name])} "$@"\n')
        program.chmod(0o755)


def _run(name: str, *arguments: str) -> int | None:
    if name == "edgecache":
        # Unless a page redirects a command's output, it shows what a terminal would. There, `top` would never exit.
        sys.stdout.isatty = lambda: os.path.sameopenfile(1, 2) and "top" not in arguments
        return cli.main(arguments)
    if name == "edgecache-node":
        config.load(arguments, {})
    elif name == "edgecache-sim":
        simulations._build_parser().parse_args(arguments)
    elif name == "edgecache-encoder":
        workbench.build_parser().parse_args(arguments)
    elif name == "run-blocks":
        return _run_blocks(json.loads(Path(arguments[0]).read_text()))
    elif arguments[0] == "-m":
        return find_spec(arguments[1]) is None
    elif arguments[0] == "-c":
        exec(arguments[1], {"__name__": "__main__"})  # noqa: S102
    else:
        runpy.run_path(arguments[0], run_name="__main__")
    return 0


def _run_blocks(page: dict[str, object]) -> int:
    """Run a page's Python in one namespace, with a separator after each block. Top-level `await` is allowed."""
    multiprocessing.set_start_method("fork", force=True)  # Other methods import the script, which a page lacks.
    space: dict[str, object] = {"__name__": "__main__"}
    exec(page["given"], space)  # noqa: S102
    with aio.Runner() as runner:
        for line, text in page["blocks"]:
            # Pad with empty lines so that tracebacks show the page's line numbers.
            code = compile("\n" * line + text, page["name"], "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            waits = bool(code.co_flags & inspect.CO_COROUTINE)
            if "cache =" not in text and " as cache" not in text:
                space["cache"] = edgecache.Client() if waits else edgecache.SyncClient()
            if waits:
                runner.run(eval(code, space))  # noqa: S307
            else:
                exec(code, space)  # noqa: S102
            print("\036", end="", flush=True)
    return 0


if __name__ == "__main__":
    sys.path.insert(0, str(Path(__file__).parents[2]))  # for python -m benchmarks.…
    http.DEFAULT_URL = node_choice.DEFAULT_URL = parser.DEFAULT_URL = os.environ[URL_VARIABLE]
    del sys.argv[0]
    status = _run(*sys.argv)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status or 0)  # Finalizing the interpreter takes longer than most commands.
