"""Tells the user what a delete means for the other sites that may share the cloud tier."""

from __future__ import annotations

import sys
from contextlib import suppress
from typing import TYPE_CHECKING

from ...common.escaping import echo, escape_controls
from ...protocol.commands import format_command
from ...protocol.errors import EdgeCacheError
from ...protocol.keys import without_fingerprint
from .terminal import say

if TYPE_CHECKING:
    from collections.abc import Iterable

    from ...client.client import Client

LOCAL_COPIES = "Other sites that share the cloud keep their local copies, and may still upload them."


async def has_cloud(cache: Client) -> bool:
    with suppress(EdgeCacheError):
        return "cloud" in (await cache.stats()).get("tiers", ())
    return False


async def explain_pending_deletes(cache: Client) -> None:
    """Say so if the cloud has not confirmed all of the node's deletes, which go on in the background."""
    with suppress(EdgeCacheError):
        if (await cache.stats()).get("cloud_pending"):
            note = "The cloud is not up to date yet. It is once `edgecache status` on this node shows 0 waiting."
            say(note, sys.stderr)


def explain_invalidation(name: str, version: str, known: Iterable[str]) -> None:
    """Print how to delete the outdated versions from the cloud. `known` has the cluster's NAME@VERSION strings."""
    current = without_fingerprint(version)
    if current != version:
        note = f"Other fingerprints of {name}@{current} are deleted from the cloud, for every site."
        say(escape_controls(note), sys.stderr)
    versions = {without_fingerprint(each.partition("@")[2]) for each in known if each.startswith(f"{name}@")}
    if current != version and versions <= {current}:
        return
    say("Other versions stay in the cloud, where other sites may use them. To delete one for every site:", sys.stderr)
    for old in sorted(versions - {current}) or ["VERSION"]:
        echo(escape_controls(format_command("clear", name, "--version", old)), file=sys.stderr)
