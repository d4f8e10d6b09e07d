"""Words the outcome of `edgecache invalidate`, and the invalidations that `edgecache status` shows."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from typing import IO, Any

from ...common.escaping import echo, escape_controls
from ...protocol.commands import format_command
from ...protocol.keys import without_fingerprint
from ...protocol.problems import INVALIDATION_WARNINGS
from .remedies import reword
from .terminal import say

REFUSED_SHOWN_MAX = 3


def format_invalidations(cluster: Mapping[str, Any]) -> list[str]:
    """Return the lines of `status` for the current and the pending versions in the body of GET /v1/cluster."""
    lines = []
    for name, version in cluster.get("current", {}).items():
        lines.append(f"versions  {name}: {_describe_accepted(version, cluster.get('refused', {}).get(name, ()))}")
    for name, version in cluster.get("coming", {}).items():
        lines.append(f"pending   {name}: the first node that runs version {version} deletes every other version")
        lines.append(f"          To cancel that, run: {format_command('invalidate', name, '--cancel')}")
    return list(map(escape_controls, lines))


def print_outcome(name: str, response: Mapping[str, Any], *, is_cancellation: bool) -> None:
    """Print what the `response` of POST /v1/invalidations has deleted, and what is accepted now."""
    if "canceled" in response:
        text = f"{name}: canceled the pending invalidation for version {response['canceled']}"
    elif is_cancellation:
        text = f"{name}: no invalidation is pending"
    elif "detail" in response and not _has_warning(response):
        text = response["detail"]
    else:
        accepted = _describe_accepted(response.get("version", ""), response.get("refused", ()))
        text = f"{name}: deleted {response['forgotten']} outdated feature(s) from this node and notified peers"
        text += f"\n{name}: {accepted}"
    _print(text, sys.stdout)


def print_warning(response: Mapping[str, Any]) -> None:
    if _has_warning(response):
        _print(response.get("detail", ""), sys.stderr)


def _has_warning(response: Mapping[str, Any]) -> bool:
    return any(map(response.get, INVALIDATION_WARNINGS))


def _describe_accepted(version: str, refused: Sequence[str]) -> str:
    shown = ", ".join(refused[:REFUSED_SHOWN_MAX])
    if len(refused) > REFUSED_SHOWN_MAX:
        shown += f" and {len(refused) - REFUSED_SHOWN_MAX} more"
    if version == without_fingerprint(version):
        return f"only {version} is accepted" + (f", except for {shown}" if refused else "")
    return f"{version} is accepted; refused: {shown or 'no other fingerprint'}"


def _print(text: str, file: IO[str]) -> None:
    for line in map(escape_controls, text.split("\n")):
        if line.startswith(" "):  # A command could not be pasted if it were wrapped.
            echo(line, file=file)
        else:
            say(reword(line), file)
