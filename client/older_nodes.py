"""Turns the sentences of nodes up to 0.4.0 into the codes and phases that later nodes send.

Responses pass through here as they arrive, so that the rest of the client never depends on a node's wording.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from ..protocol.monitoring import LOAD_FAILED
from ..protocol.phases import Phase
from ..protocol.problems import ProblemCode, get_general_code

# The status, a pattern for the start of the detail, and the code. A group captures the unknown parameter or field.
_SENTENCES: Final = (
    (400, r"query '([^']*)'", ProblemCode.UNKNOWN_PARAMETER),
    (400, r".*unknown field `([^`]*)`", ProblemCode.UNKNOWN_FIELD),
    (400, r".*a clear covers all (version)s", ProblemCode.UNKNOWN_FIELD),
    # A node without these routes takes the end of the path for part of the digest.
    (400, r"digest .*/(?:similar|labels)", ProblemCode.UNKNOWN_PATH),
    (400, r"Only searchable", ProblemCode.NOT_SEARCHABLE),
    (401, r".*needs Authorization: ", ProblemCode.TOKEN_REQUIRED),
    (401, r"the Authorization header does not ", ProblemCode.TOKEN_INVALID),
    (404, r".*/openapi\.json", ProblemCode.UNKNOWN_PATH),
    (415, r"the body is ", ProblemCode.NOT_AN_IMAGE),
)


def infer_code(status: int, detail: str) -> tuple[ProblemCode, str]:
    """Return the code of a problem that has none, and the parameter or field that the node does not know, if any."""
    for expected_status, pattern, code in _SENTENCES:
        if status == expected_status and (match := re.match(pattern, detail)):
            return code, "".join(match.groups())
    return get_general_code(status), ""


def complete_cluster(body: Any) -> None:
    """Add the missing phases to the body of GET /v1/cluster, which need not be valid."""
    node = body.get("node") if isinstance(body, dict) else None
    if not isinstance(node, dict):
        return
    if isinstance(status := node.get("encoder_status"), dict):
        _add_phase(status)
    for status in _list_objects(node, "secondary_encoders"):
        _add_phase(status)


def complete_fleet(body: dict[str, Any]) -> None:
    """Add the missing phases and codes to the body of GET /v1/fleet. A current node may report on older members."""
    complete_cluster(body)
    for member in _list_objects(body, "members"):
        for status in _list_objects(member, "encoder_states"):
            _add_phase(status)
    for issue in _list_objects(body, "issues"):
        if issue.get("component") == "encoder" and str(issue.get("summary")).endswith("has failed"):
            issue.setdefault("code", LOAD_FAILED)


def find_degraded_parts(parts: Mapping[str, str]) -> dict[str, str]:
    """Return the cause for each degraded component in the `parts` of GET /readyz, for a node that lists no issues."""
    causes = {}
    for part, state in parts.items():
        if state.startswith("degraded"):
            causes[part] = parts.get(f"{part}_trouble") or state.removeprefix("degraded: ")
    return causes


def _add_phase(status: dict[str, Any]) -> None:
    if not status.get("phase"):
        state = str(status.get("state"))
        status["phase"] = next((phase.value for phase in Phase if state.startswith(phase)), "")


def _list_objects(parent: dict[str, Any], field: str) -> list[dict[str, Any]]:
    items = parent.get(field)
    if not isinstance(items, list):
        return []
    return [item for item in items if isinstance(item, dict)]
