"""Tells the user of a delete or an invalidation which members it has not reached."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from ...common.escaping import escape_controls
from .terminal import say

NAMES_SHOWN_MAX = 5


def warn_of_absent_members(cluster: Mapping[str, Any]) -> None:
    """Print a warning if the body of GET /v1/cluster lists members that are not alive."""
    names = sorted(member.get("name", "") for member in cluster.get("members", ()) if member.get("state") != "alive")
    if not names:
        return
    shown = ", ".join(names[:NAMES_SHOWN_MAX])
    if len(names) > NAMES_SHOWN_MAX:
        shown += f" and {len(names) - NAMES_SHOWN_MAX} more"
    warning = f"Not reached: {shown}. A device that is cut off serves its old features until it reconnects."
    say(escape_controls(warning), sys.stderr)
