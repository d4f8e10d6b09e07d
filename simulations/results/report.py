"""The tables that `edgecache-sim cluster` and `sweep` print."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ...common.columns import format_columns
from .measure import TIERS
from .sweep import SETTINGS, Row, average_over_seeds, pareto_front, uplink_bytes_per_request


def format_report(result: dict[str, Any]) -> str:
    """Format a run's summary as text tables: latency by tier, costs against the baselines, devices and hours."""
    scenario, latency = result["scenario"], result["latency_ms"]
    requests, always = max(1, result["requests"]), result["without_cache"]["always_encode"]["latency_ms"]
    lines = [
        f"{scenario['name']}: {scenario['devices']} × {scenario['device']}{_describe_helper(scenario)}, "
        f"{scenario['memory_bytes'] / 2**20:g} MiB each, {scenario['model']}, {scenario['link']}, "
        f"{scenario['hours']:g} h, {scenario['policy']}, {format_count('replicas', scenario['replicas'])}, "
        f"seed {scenario['seed']}",
        f"{result['requests']:,} requests for {result['unique_images']:,} images"
        + (f", {result['not_asked']:,} not sent (device off)" if result["not_asked"] else "")
        + (f", {result['failed']:,} failed (encoder overloaded)" if result["failed"] else ""),
        f"a request takes {_format_ms(latency['mean'])} ms on average, {_format_ms(always['mean'])} ms uncached",
        "",
    ]
    rows = [["served by", "requests", "share", "mean ms", "p50 ms", "p95 ms", "p99 ms"]]
    for tier in TIERS:
        count = result["answers"][tier]
        rows.append([tier, f"{count:,}", f"{count / requests:.1%}", *_format_latencies(latency[tier], "mean")])
    rows.append(["all", f"{result['requests']:,}", "", *_format_latencies(latency, "mean")])
    for name, title in (("always_encode", "without: always encode"), ("cloud_only", "without: in the cloud")):
        rows.append([title, "", "", *_format_latencies(result["without_cache"][name]["latency_ms"], "mean")])
    lines += [*format_columns(rows, numeric=True), ""]

    baselines = result["without_cache"]
    variants = (result, baselines["always_encode"], baselines["cloud_only"])
    usage = [
        ["", "with the cache", "always encode", "in the cloud"],
        ["hit rate", _format_percent(result["hit_rate"]), "", ""],
        ["  once warm", _format_percent(result["hit_rate_warm"]), "", ""],
        ["  local only", _format_percent(result["local_hit_rate_warm"]), "", ""],
        ["encodes", f"{result['encodes']:,}", f"{result['requests']:,}", f"{result['requests']:,} remote"],
        ["  saved", f"{result['encodes_saved']:,}", "", ""],
        ["  delegated", f"{result['delegated']:,}", "", ""],
        ["prefetched", f"{result['fetched_ahead']['all']:,}", "", ""],
        ["  later used", f"{result['fetched_ahead']['in_time']:,}", "", ""],
        ["bytes between devices", _format_bytes(result["bytes"]["lan"]), "0", "0"],
        [
            "bytes up",
            _format_bytes(result["bytes"]["uplink_up"]),
            "0",
            _format_bytes(baselines["cloud_only"]["bytes"]["uplink_up"]),
        ],
        [
            "bytes down",
            _format_bytes(result["bytes"]["uplink_down"]),
            "0",
            _format_bytes(baselines["cloud_only"]["bytes"]["uplink_down"]),
        ],
        ["USD", *(_format_amount(each["price_usd"]["all"]) for each in variants)],
        ["  network only", *(_format_amount(_network_price(each["price_usd"])) for each in variants)],
        ["kJ above idle", *(_format_amount(each["joules"]["all"] / 1000) for each in variants)],
        ["  encoding only", *(_format_amount(each["joules"].get("encoding", 0.0) / 1000) for each in variants)],
    ]
    lines += [*format_columns(usage, numeric=True), ""]

    rows = [["device", *TIERS, "hits", "sent", "received"]]
    for device in result["by_device"]:
        served = sum(device[tier] for tier in TIERS)
        hits = (served - device["encoder"]) / served if served else None
        rows.append(
            [device["device"], *(f"{device[tier]:,}" for tier in TIERS), _format_percent(hits),
             _format_bytes(device["bytes_sent"]), _format_bytes(device["bytes_received"])]
        )  # fmt: skip
    lines += format_columns(_truncate_rows(rows), numeric=True)
    if len(result["by_hour"]) > 1:
        lines += ["", *format_columns(_truncate_rows(_hourly_rows(result["by_hour"])), numeric=True)]
    return "\n".join(lines)


def _describe_helper(scenario: dict[str, Any]) -> str:
    """Return the part of the report's title that describes the helper device, or "" if there is none."""
    if scenario["helper"] == "none":
        return ""
    return f"{' without encoders' if scenario['no_encoder'] else ''} and 1 × {scenario['helper']}"


def _hourly_rows(by_hour: Sequence[dict[str, Any]]) -> list[list[str]]:
    rows = [
        ["hour", "requests", *TIERS, "hits", "p50 ms", "p95 ms", "p99 ms", "saved", "LAN", "up", "down", "kJ", "USD"]
    ]
    for hour in by_hour:
        traffic = hour["bytes"]
        rows.append(
            [str(hour["hour"]), f"{hour['requests']:,}", *(f"{hour['answers'][tier]:,}" for tier in TIERS),
             _format_percent(hour["hit_rate"]), *_format_latencies(hour["latency_ms"]), f"{hour['encodes_saved']:,}",
             *(_format_bytes(traffic[link]) for link in ("lan", "uplink_up", "uplink_down")),
             _format_amount(hour["joules"]["all"] / 1000), _format_amount(hour["price_usd"]["all"])]
        )  # fmt: skip
    return rows


def _network_price(price: dict[str, float]) -> float:
    """Return the LAN and uplink portion of a price breakdown."""
    return price.get("lan", 0.0) + price.get("uplink", 0.0)


def format_count(setting: str, value: float) -> str:
    """Format the value of the replicas, devices or hours setting with its singular or plural noun."""
    singular, plural = {"replicas": ("copy", "copies"), "devices": ("device", "devices"), "hours": ("hour", "hours")}[
        setting
    ]
    return f"{value:g} {singular if value == 1 else plural}"


def format_sweep(rows: Sequence[Row], rows_max: int = 24) -> str:
    """Format sweep results averaged over seeds. If there are more than `rows_max`, list only the Pareto front."""
    averages = average_over_seeds(rows)
    front = pareto_front(averages)
    listed = averages if len(averages) <= rows_max else front
    varying = [name for name in SETTINGS if name != "seed" and len({str(row[name]) for row in rows}) > 1]
    settings = list(dict.fromkeys(["memory_bytes", *varying]))
    cells = [[*(_HEADINGS.get(name, name) for name in settings), "hit rate", "local", "mean ms", "p95 ms",
              "uplink/request", "runs", "front"]]  # fmt: skip
    for row in listed[:rows_max]:
        cells.append(
            [*(_format_setting(name, row[name]) for name in settings), _format_percent(row["hit_rate_warm"]),
             _format_percent(row["local_hit_rate_warm"]), _format_ms(row["mean_ms"]), _format_ms(row["p95_warm_ms"]),
             _format_bytes(round(uplink_bytes_per_request(row))), str(row["runs"]), "yes" if row in front else ""]
        )  # fmt: skip
    more = f"\nand {len(listed) - rows_max} more" if len(listed) > rows_max else ""
    front_note = (
        ""
        if listed is averages
        else f", {len(front)} configurations on the Pareto front of hit rate, memory and uplink"
    )
    body = "\n".join(format_columns(cells, numeric=True))
    return f"{len(rows)} runs{front_note}; hit rate, its local part and p95 once warm:\n{body}{more}"


_HEADINGS = {"memory_bytes": "MiB each", "disk_bytes": "MiB disk", "replicas": "copies"}


def _format_setting(name: str, value: Any) -> str:
    if name in ("memory_bytes", "disk_bytes"):
        return f"{value / 2**20:g}"
    return "yes" if value is True else "no" if value is False else str(value)


def _truncate_rows(rows: list[list[str]], rows_max: int = 24) -> list[list[str]]:
    """Truncate a long table and append the number of omitted rows. The JSON output contains them all."""
    if len(rows) <= rows_max + 1:
        return rows
    return [*rows[:rows_max], [f"and {len(rows) - rows_max} more", *[""] * (len(rows[0]) - 1)]]


def _format_latencies(latency: dict[str, float | None], *extra: str) -> list[str]:
    """Format the `extra` statistics of `latency`, followed by p50, p95 and p99."""
    return [_format_ms(latency[name]) for name in (*extra, "p50", "p95", "p99")]


def _format_ms(value: float | None) -> str:
    return "" if value is None else f"{value:,.1f}"


def _format_percent(share: float | None) -> str:
    return "" if share is None else f"{share:.1%}"


def _format_amount(value: float) -> str:
    """Format a cost with at least three significant digits, so that short runs do not round to zero."""
    if 0 < value < 0.0001:
        return "< 0.0001"
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def _format_bytes(count: float) -> str:
    for unit, size in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("KB", 1e3)):
        if count >= size:
            return f"{count / size:.3g} {unit}" if count / size < 1000 else f"{count / size:.0f} {unit}"
    return f"{count:.0f} B"
