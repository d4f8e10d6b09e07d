"""`edgecache top`: computes each member's rates from two snapshots of its counters."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from ...common.columns import format_columns
from ...common.escaping import escape_controls
from ..support.formatting import count_features, format_size

SOURCES = ("memory", "disk", "peer", "cloud")
_HEADER = (
    "NAME",
    "STATE",
    "REQ/S",
    "HIT %",
    "MEM/S",
    "DISK/S",
    "PEER/S",
    "CLOUD/S",
    "ENC/S",
    "EVICT/S",
    "IN/S",
    "OUT/S",
    "AHEAD %",
    "ITEMS",
    "USED",
)
# Columns to drop, in this order, when the terminal is too narrow.
_OPTIONAL_COLUMNS = (
    "AHEAD %",
    "EVICT/S",
    "CLOUD/S",
    "DISK/S",
    "MEM/S",
    "OUT/S",
    "IN/S",
    "PEER/S",
    "ITEMS",
    "STATE",
    "ENC/S",
)
NAME_CHARS_MAX = 24
_RATES = {
    "requests_per_s": "requests",
    "misses_per_s": "misses",
    "reused_frames_per_s": "reused_frames",
    "encodes_per_s": "encodes",
    "evictions_per_s": "evictions",
    "bytes_in_per_s": "bytes_in",
    "bytes_out_per_s": "bytes_out",
}
# Fields that --json copies unchanged from a member's stats.
_COPIED_FIELDS = ("hit_ratios", "evictions_by_reason", "utilisation", "pinned_bytes", "eviction")
_ABSENT = "-"


@dataclass(frozen=True, slots=True)
class ClusterSnapshot:
    """The cluster at one instant. `stats` maps each member ID to its counters, or to None if it did not respond."""

    at: float
    cluster: Mapping[str, Any]
    stats: Mapping[str, Mapping[str, Any] | None]


def compute_rates(before: ClusterSnapshot, after: ClusterSnapshot) -> list[dict[str, Any]]:
    """Return a JSON-ready row of rates for each member, with the responding node first.

    Rates are None for a member that is missing from either snapshot or restarted between them.
    """
    own_id = after.cluster["node"]["id"]
    ordered = sorted(after.cluster["members"], key=lambda member: (member["id"] != own_id, str(member["name"])))
    return [_compute_member_rates(member, before, after) for member in ordered]


def extract_stats(fleet: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the counters that each member has reported to the node, by ID and in the form of GET /v1/stats."""
    stats = {}
    for member in fleet["members"]:
        if (lookups := member.get("lookups")) is not None:
            memory = member.get("memory") or dict.fromkeys(("features", "used_bytes", "capacity_bytes", "evictions"))
            stats[member["id"]] = {**member, **memory, "items": memory["features"], "hits": lookups}
    return stats


def format_table(members: Sequence[Mapping[str, Any]], width: int | None = None) -> list[str]:
    """Return the lines of the activity table, with totals for several members. Columns are dropped to fit `width`."""
    names = Counter(member["name"] for member in members)
    rows: list[tuple[str, ...]] = [_HEADER]
    for member in members:
        is_unique = names[member["name"]] == 1  # Devices flashed from one disk image share a host name.
        rows.append(
            _format_row(member if is_unique else {**member, "name": f"{member['name']} {str(member['id'])[:4]}"})
        )
    with_rates = [member for member in members if member["requests_per_s"] is not None]
    if len(with_rates) > 1:
        rows.append(_format_row(_sum_rows(with_rates)))
    table = format_columns(rows)
    for column in _OPTIONAL_COLUMNS:
        if width is None or max(map(len, table)) <= width:
            break
        index = rows[0].index(column)
        rows = [(*row[:index], *row[index + 1 :]) for row in rows]
        table = format_columns(rows)
    return table


def _compute_member_rates(member: Mapping[str, Any], before: ClusterSnapshot, after: ClusterSnapshot) -> dict[str, Any]:
    """Return one member's identity, usage and per-second rates between two snapshots."""
    row: dict[str, Any] = {key: member[key] for key in ("id", "name", "state", "http")}
    new, old = after.stats.get(member["id"]), before.stats.get(member["id"])
    row |= {"items": None, "features": None, "used_bytes": None, "capacity_bytes": None}
    row |= dict.fromkeys(_COPIED_FIELDS) | {"prefetch_precision": None}
    if new is not None:
        row |= {key: new[key] for key in ("items", "used_bytes", "capacity_bytes")}
        row["features"] = count_features(new, "in_memory", new["items"])
        row |= {key: new.get(key) for key in _COPIED_FIELDS} | {"prefetch_precision": _prefetch_precision(new)}
    seconds = after.at - before.at
    if new is None or old is None or seconds <= 0 or new["requests"] < old["requests"]:
        row |= dict.fromkeys(_RATES) | {"hits_per_s": dict.fromkeys(SOURCES), "hit_ratio": None}
        return row
    for rate, counter in _RATES.items():
        row[rate] = None if None in (new.get(counter), old.get(counter)) else (new[counter] - old[counter]) / seconds
    hits = {source: (new["hits"].get(source, 0) - old["hits"].get(source, 0)) / seconds for source in SOURCES}
    return row | {"hits_per_s": hits, "hit_ratio": _ratio(sum(hits.values()), row["misses_per_s"])}


def _sum_rows(members: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return a row with the totals of `members`."""
    names = (*_RATES, "features", "used_bytes", "capacity_bytes")
    totals: dict[str, Any] = {name: sum(member[name] or 0 for member in members) for name in names}
    hits = {source: sum(member["hits_per_s"][source] for member in members) for source in SOURCES}
    ratio = _ratio(sum(hits.values()), totals["misses_per_s"])
    return totals | {
        "name": f"{len(members)} nodes", "state": "", "hits_per_s": hits, "hit_ratio": ratio,
        "prefetch_precision": None,
    }  # fmt: skip


def _prefetch_precision(stats: Mapping[str, Any]) -> float | None:
    """Return the fraction of prefetched entries that a client requested in time, or None if there were none."""
    forecasts = stats.get("prefetch", {}).values()
    used, wasted = (sum(forecast[name] for forecast in forecasts) for name in ("used", "wasted"))
    return _ratio(used, wasted)


def _ratio(hits: float, misses: float) -> float | None:
    """Return `hits / (hits + misses)`, or None if both are zero."""
    total = hits + misses
    return hits / total if total else None


def _format_row(member: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the table cells for one member, in the order of `_HEADER`."""
    ratio = member["hit_ratio"]
    if reused := member["reused_frames_per_s"]:
        ratio = _ratio(sum(member["hits_per_s"].values()) + reused, member["misses_per_s"])
    return (
        _truncate(escape_controls(str(member["name"]))),
        escape_controls(str(member["state"])),
        _format_rate(member["requests_per_s"]),
        _ABSENT if ratio is None else f"{100 * ratio:.1f}",
        *(_format_rate(member["hits_per_s"][source]) for source in SOURCES),
        _format_rate(member["encodes_per_s"]),
        _format_rate(member["evictions_per_s"]),
        *(
            _ABSENT if member[name] is None else format_size(member[name])
            for name in ("bytes_in_per_s", "bytes_out_per_s")
        ),
        _ABSENT if member["prefetch_precision"] is None else f"{100 * member['prefetch_precision']:.0f}",
        _ABSENT if member["features"] is None else str(member["features"]),
        f"{100 * member['used_bytes'] / member['capacity_bytes']:.0f} %" if member["capacity_bytes"] else _ABSENT,
    )


def _truncate(name: str) -> str:
    """Shorten `name` to `NAME_CHARS_MAX` characters, ending it with an ellipsis if necessary."""
    return name if len(name) <= NAME_CHARS_MAX else f"{name[: NAME_CHARS_MAX - 1]}…"


def _format_rate(value: float | None) -> str:
    """Format a rate, with one decimal if it is between 0 and 10. None becomes a dash."""
    return _ABSENT if value is None else f"{value:.0f}" if value >= 10 or value == 0 else f"{value:.1f}"
