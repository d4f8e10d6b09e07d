"""Tells the user which members a command has not reached."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from ...common.escaping import escape_controls
from .formatting import NOT_FOUND, SUCCESS, fail, warn
from .terminal import say

NAMES_SHOWN_MAX = 5


def name_absent_members(cluster: Mapping[str, Any]) -> str:
    """Return the members in the body of GET /v1/cluster that are not alive, or an empty string."""
    names = sorted(member.get("name", "") for member in cluster.get("members", ()) if member.get("state") != "alive")
    shown = ", ".join(names[:NAMES_SHOWN_MAX])
    if len(names) > NAMES_SHOWN_MAX:
        shown += f" and {len(names) - NAMES_SHOWN_MAX} more"
    return shown


def warn_of_absent_members(cluster: Mapping[str, Any]) -> None:
    if not (shown := name_absent_members(cluster)):
        return
    warning = f"Not reached: {shown}. A device that is cut off serves its old features until it reconnects."
    say(escape_controls(warning), sys.stderr)


def report_incomplete(warning: str, *, allow_partial: bool) -> int:
    """Print the `warning` of a listing or a search, if it has one, and return the command's exit status."""
    if not warning:
        return SUCCESS
    warn(warning)
    return SUCCESS if allow_partial else fail(NOT_FOUND, "to accept an incomplete result, add --partial")
