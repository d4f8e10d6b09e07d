"""Turns the cloud tier's counters into a health issue."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ...protocol.monitoring import TEXT_CHARS_MAX, Issue
from ..peers.inconclusive import list_names
from .health import make_issue

_ERROR_COUNTERS = {"reads": "read_error", "uploads": "upload_error", "deletes": "delete_error"}


def check_cloud(
    counters: Mapping[str, Any], postponed: int = 0, list_missing_members: Callable[[], Sequence[str]] = tuple
) -> Issue | None:
    """Return the issue that the cloud tier's `counters` show, or that of the `postponed` puts, if any."""
    errors = {operation: counters[name] for operation, name in _ERROR_COUNTERS.items() if counters.get(name)}
    if errors:
        return _describe_failures(errors)
    if counters.get("uploads_held"):
        return _describe_hold(postponed + counters["uploads_waiting"], list_missing_members())
    if postponed:
        return _describe_hold(postponed, list_missing_members())
    if counters.get("is_missing_uploads"):
        cause = f"{counters['uploads_missed']} features were evicted or dropped before their upload"
        remedy = "Use a faster uplink or a larger --disk. Until they are encoded again, other sites miss these images."
        return make_issue("cloud", "Uploads fell behind", cause, remedy)
    return _check_libraries(counters)


def _describe_hold(count: int, members: Sequence[str]) -> Issue:
    subject = "1 upload waits" if count == 1 else f"{count:,} uploads wait"
    cause = f"{subject} for {list_names(members) or 'a member'}, which may know of a later put or delete"
    name = shlex.quote(members[0]) if members else "NAME"
    devices = "those devices on. If one" if len(members) > 1 else "that device on. If it"
    remedy = f"Switch {devices} is gone for good, forget it with: edgecache retire {name}"
    return make_issue("cloud", "Uploads are on hold", cause, remedy[:TEXT_CHARS_MAX])


def _check_libraries(counters: Mapping[str, Any]) -> Issue | None:
    if cause := counters.get("libraries_unreadable"):
        remedy = "Check the uplink, and that this node may read the objects under packs/. It retries by itself."
        return make_issue("cloud", "A feature library cannot be read", cause, remedy)
    if libraries := counters.get("libraries_ignored"):
        cause = f"too many entries have been deleted from {libraries}"
        remedy = "Build the library again under a new prefix, and pass that to --cloud."
        return make_issue("cloud", "A feature library is ignored", cause, remedy)
    if libraries := counters.get("libraries_too_large"):
        cause = f"this node has room for {counters['library_entries_max']:,} entries, and misses some of {libraries}"
        remedy = "Raise --memory to 110 MiB per million entries, counting every version that is requested."
        return make_issue("cloud", "A feature library does not fit in memory", cause, remedy)
    return None


def _describe_failures(errors: Mapping[str, str]) -> Issue:
    """Return an issue that names the failing operations, given the store's error for each."""
    *others, last = errors
    operations = f"{', '.join(others)} and {last}" if others else last
    cause = "; ".join(dict.fromkeys(errors.values()))
    if "reads" in errors:
        remedy = "Check the uplink, the --cloud URL and its credentials. Queued uploads resume when the cloud recovers."
        return make_issue("cloud", f"The cloud is unavailable for {operations}", cause, remedy)
    remedy = f"Check that --cloud is reachable, has free space and lets this node write. The {operations} are waiting."
    return make_issue("cloud", f"The cloud refuses {operations}", cause, remedy)
