"""`edgecache browse`: checks that a node can be browsed, serves its page on loopback and opens a browser."""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import signal
import sys
import tempfile
import threading
import webbrowser
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from ...client.client import get_core
from ...common import private_node
from ...common.escaping import echo
from ...common.extras import install_command
from ...protocol.errors import EdgeCacheError, InvalidValue
from ..support.formatting import SUCCESS, warn

if TYPE_CHECKING:
    from ...client.client import Client

# A browser has read the redirect file by then, even if it had to start from an SD card.
REDIRECT_LIFETIME_S = 60.0


async def browse(cache: Client, arguments: argparse.Namespace) -> int:
    """Run `edgecache browse` until it is interrupted or terminated."""
    _check_arguments(arguments)
    from .browse_proxy import serve_page  # Deferred because Pillow is optional.

    terminated = asyncio.Event()
    with suppress(RuntimeError):  # Windows and threads other than the main one have no signal handlers.
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, terminated.set)
    async with serve_page(get_core(cache).http) as url:
        echo(json.dumps({"url": str(url)}) if arguments.json else str(url), flush=True)
        warn("open this address in a browser, and keep it private; press Ctrl-C to stop")
        if _has_display():
            with _open_browser(str(url)):
                await terminated.wait()
        else:
            warn(f"from another computer, first run: ssh -L {url.port}:127.0.0.1:{url.port} THIS_DEVICE")
            await terminated.wait()
    return SUCCESS


def _check_arguments(arguments: argparse.Namespace) -> None:
    if arguments.namespace is not None:
        raise InvalidValue(
            "browse: nodes cannot search a namespace; use edgecache similar --names DIR --sheet FILE.png"
        )
    if find_spec("PIL") is None:
        raise InvalidValue(f"browse needs Pillow: {install_command('images')}")
    if arguments.url == private_node.URL:
        raise EdgeCacheError(
            "your private node has no encoder for queries. Start a node with edgecache-node --encoder siglip2-base, "
            "and index a folder with edgecache put --label DIR"
        )


def _has_display() -> bool:
    """Without a display, `webbrowser` would start a text browser in this terminal."""
    if sys.platform in ("darwin", "win32"):
        return "SSH_CONNECTION" not in os.environ
    return bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))


@contextmanager
def _open_browser(url: str) -> Iterator[None]:
    """Open `url` through a file that only this user can read, because all users can see a browser's arguments."""
    # Ubuntu's browsers are snaps, which can read neither /tmp nor hidden directories.
    home = os.path.expanduser("~")
    uses_snaps = os.path.isdir(os.path.join(home, "snap")) and os.access(home, os.W_OK)
    descriptor, name = tempfile.mkstemp(".html", "edgecache-browse-", home if uses_snaps else None)
    path = Path(name)
    expiry = asyncio.get_running_loop().call_later(REDIRECT_LIFETIME_S, lambda: path.unlink(missing_ok=True))
    try:
        with open(descriptor, "w", encoding="ascii") as file:
            file.write(f'<!doctype html><meta http-equiv="refresh" content="0;url={url}"><a href="{url}">edgecache</a>')
        # With some browsers, this call returns only when they exit.
        threading.Thread(target=webbrowser.open, args=(path.as_uri(),), daemon=True).start()
        yield
    finally:
        expiry.cancel()
        path.unlink(missing_ok=True)
