"""Turns the cloud tier's counters into a health issue."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...protocol.monitoring import Issue
from .health import make_issue


def check_cloud(counters: Mapping[str, Any]) -> Issue | None:
    """Return the issue that the cloud tier's `counters` show, if any. Refused uploads do not trip its breaker."""
    if counters.get("degraded"):
        remedy = "Check the uplink, the --cloud URL and its credentials. Queued uploads resume when the cloud recovers."
        return make_issue("cloud", "The cloud is unavailable", counters.get("trouble") or "slow or unreachable", remedy)
    if error := counters.get("upload_error"):
        remedy = "Give this node's credentials write access to --cloud. Until then, features stay on the devices."
        return make_issue("cloud", "The cloud refuses uploads", error, remedy)
    if counters.get("uploads_held"):
        cause = f"{counters['uploads_waiting']} features wait for a member, through which they may have been deleted"
        remedy = "Start another member. If all are gone for good, forget each with: edgecache retire NAME"
        return make_issue("cloud", "Uploads are on hold", cause, remedy)
    if counters.get("is_missing_uploads"):
        cause = f"{counters['uploads_missed']} features were evicted or dropped before their upload"
        remedy = "Use a faster uplink or a larger --disk. Until they are encoded again, other sites miss these images."
        return make_issue("cloud", "Uploads fell behind", cause, remedy)
    return None
