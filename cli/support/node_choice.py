"""Chooses the node for a command: the configured one, the regular one, or the private one of a user without that."""

from __future__ import annotations

import argparse
import sys

from ...client import environment
from ...client.defaults import DEFAULT_TIMEOUT_S, DEFAULT_URL, DefaultUrl
from ...client.transports import autostart
from ...client.transports.discovery import LOCAL_TIMEOUT_S
from ...client.transports.http import HttpTransport
from ...common import private_node
from .terminal import say


async def choose_url(arguments: argparse.Namespace) -> str:
    """Return the URL for a command. A private node that has exited is restarted, so that `rm` reaches its entries."""
    url: str | None = arguments.url
    has_credentials = arguments.cluster_key is not None or environment.get_variable(environment.TOKEN) is not None
    has_entries = autostart.has_entries()
    mentions_private_node = has_entries and arguments.deletes
    if url is None and not has_credentials and (has_entries or autostart.is_serving()):
        http = HttpTransport(None, DEFAULT_TIMEOUT_S)
        try:
            if not await http.discovery.finds_regular_node():
                url = private_node.URL
            elif not await http.queries.probe(DEFAULT_URL, LOCAL_TIMEOUT_S):  # The command is going to fail.
                mentions_private_node = True
        finally:
            await http.close()
    if url == private_node.URL:
        if has_entries and not autostart.is_serving():
            await autostart.Autostart(keeps_budget=True).start()  # Looking at the cache must not shrink it.
    elif mentions_private_node:
        hint = f"only if you meant your private node, whose entries are separate, repeat with --url {private_node.URL}"
        say(f"edgecache: {hint}", sys.stderr)
    return url or DefaultUrl(DEFAULT_URL)
