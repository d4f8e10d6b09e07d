"""Runs the programs that the pages name, each in a fork of one process that has preloaded their imports.

`python warm.py SOCKET` starts the server, and the launchers that `install` writes connect to it. Nodes never exit, and
simulations and encoder benchmarks take minutes, so only their arguments are checked.
"""

from __future__ import annotations

import ast
import gc
import inspect
import json
import os
import runpy
import signal
import socket
import sys
import traceback
from importlib.util import find_spec
from pathlib import Path

from edgecache.compat import aio

PROGRAMS = ("edgecache", "edgecache-node", "edgecache-sim", "edgecache-encoder", "python", "python3", "run-blocks")
URL_VARIABLE = "NODE_OF_THE_PAGES"  # the node that clients find on this device

_LAUNCHER = """#!{python} -IS
import json, os, socket, sys
with socket.socket(socket.AF_UNIX) as server:
    server.connect({path!r})
    words = [os.path.basename(sys.argv[0]), *sys.argv[1:]]
    socket.send_fds(server, [json.dumps([words, os.getcwd(), dict(os.environ)]).encode() + b"\\n"], [0, 1, 2])
    sys.exit((server.recv(1) or b"\\x7f")[0])
"""


def install(directory: Path, path: Path) -> None:
    """Write a launcher for each of PROGRAMS that runs it through the server at `path`."""
    for name in PROGRAMS:
        program = directory / name
        program.write_text(_LAUNCHER.format(python=sys.executable, path=str(path)))
        program.chmod(0o755)


def _serve(path: str) -> None:
    # Children are not waited for. They send their status to the launcher.
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(path)
        listener.listen()
        print("ready", flush=True)
        while True:
            connection, _ = listener.accept()
            if os.fork() == 0:
                listener.close()
                _handle(connection)
            connection.close()


def _handle(connection: socket.socket) -> None:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    data, descriptors, _, _ = socket.recv_fds(connection, 1 << 20, 3)
    while not data.endswith(b"\n"):
        data += connection.recv(1 << 20)
    arguments, directory, environment = json.loads(data)
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    sys.argv = arguments
    nodes.DEFAULT_URL = node_choice.DEFAULT_URL = parser.DEFAULT_URL = environment[URL_VARIABLE]
    try:
        status = _run(*arguments)
    except SystemExit as end:
        status = end.code if isinstance(end.code, int) else end.code is not None
    except BaseException:
        traceback.print_exc()
        status = 1
    for stream in (sys.stdout, sys.stderr):
        stream.flush()
    connection.sendall(bytes([status or 0]))
    os._exit(0)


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
    import edgecache
    from edgecache.client.cli import main as cli
    from edgecache.client.cli import node_choice, parser
    from edgecache.client.sync import SyncClient  # noqa: F401
    from edgecache.client.transports import http as nodes
    from edgecache.encoder.workbench import cli as workbench
    from edgecache.node.daemon.user_settings import config
    from edgecache.simulations import cli as simulations

    sys.path.insert(0, str(Path(__file__).parents[2]))  # for python -m benchmarks.…
    gc.freeze()  # Otherwise, each fork's collector would copy the whole heap.
    _serve(sys.argv[1])
