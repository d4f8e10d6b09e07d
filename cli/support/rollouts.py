"""Shows which member runs which weights, given the body of GET /v1/fleet."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from ...client.core.member_models import list_exact_models
from ...common.escaping import escape_controls
from .terminal import format_table

if TYPE_CHECKING:
    from collections.abc import Mapping

    from ...client.transports.default_encoder import EncoderName


def format_member_models(fleet: Mapping[str, Any]) -> list[str]:
    """Return a blank line and a table of the members' models, or nothing if no member reports any."""
    rows = []
    for member in sorted(fleet["members"], key=lambda each: (each["id"] != fleet["node"]["id"], str(each["name"]))):
        rows += [(member["name"], "@".join(model)) for model in list_exact_models(member)]
        for state in member.get("encoder_states") or ():
            if not state["is_identified"]:
                rows.append((member["name"], f"{state.get('expected_name') or state['encoder']} ({state['phase']})"))
    if not rows:
        return []
    return ["", *format_table([("NAME", "MODEL"), *rows], whole=[1])]


def format_mixed_weights(fleet: Mapping[str, Any]) -> list[str]:
    """Return a status line for each name that means different weights on different members."""
    by_name: dict[str, list[EncoderName]] = {}
    for member in fleet.get("members", ()):
        preferred = {model.name: model for model in reversed(list_exact_models(member))}
        for name, model in preferred.items():
            by_name.setdefault(name, []).append(model)
    lines = []
    for name, models in sorted(by_name.items()):
        most_exact = max(models, key=lambda model: len(model.version))
        if not all(map(most_exact.matches, models)):
            lines.append(escape_controls(f"rollout   members run different weights of {name}: see edgecache peers"))
    return lines
