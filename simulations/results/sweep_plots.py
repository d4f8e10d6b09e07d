"""Plots a sweep's hit rate against memory, device count and uplink traffic."""

from __future__ import annotations

import importlib
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from ..outputs import require_matplotlib
from .report import format_count
from .sweep import SETTINGS, Row, average_over_seeds, pareto_front, uplink_bytes_per_request

_MARKERS = "osD^vPX"
_GRAY = "#555555"
_PARETO_LABEL = "Pareto front"
_LEGEND_WIDTH_CHARS = 52
"""The number of legend characters that fit across one panel."""
_Y_RANGE_MIN = 10.0
"""The minimum range of the hit rate axis in percentage points, so that noise does not look like an effect."""


@dataclass(frozen=True)
class _Panel:
    name: str
    label: str
    x_value: Callable[[Row], float]
    setting: str | None
    """The setting on the x axis, if there is one; lines join runs that differ only in it."""


def plot_sweep(rows: Sequence[Row], path: Path) -> None:
    """Save a plot of hit rates averaged over seeds, with the Pareto front circled.

    Raises `InvalidValue` if matplotlib is missing.
    """
    require_matplotlib()
    pyplot = importlib.import_module("matplotlib.pyplot")
    averages = [row for row in average_over_seeds(rows) if row["hit_rate_warm"] is not None]
    panels = _choose_panels(averages)
    with pyplot.rc_context({"font.size": 12, "axes.spines.top": False, "axes.spines.right": False}):
        legend_height = 0.4 + 0.2 * max(
            math.ceil(len(labels) / _legend_column_count(labels))
            for labels in map(partial(_legend_labels, averages), panels)
        )
        figure, axes = pyplot.subplots(
            1, len(panels), figsize=(5.4 * len(panels) + 1, 4.6 + legend_height), squeeze=False, sharey=True,
            layout="constrained",
        )  # fmt: skip
        for axis, panel in zip(axes[0], panels, strict=True):
            _draw_panel(axis, panel, averages)
        axes[0][0].set_ylabel("hit rate once warm, %")
        _widen_y_axis(axes[0][0])
        runs = f", means of {seeds} seeds" if (seeds := max(row["runs"] for row in averages)) > 1 else ""
        variables = " and ".join(
            [", ".join(names[:-1]), names[-1]] if len(names := [p.name for p in panels]) > 1 else names
        )
        figure.suptitle(f"{rows[0]['name']}: hit rate over {variables}{runs}", fontsize=14, fontweight="bold")
        figure.savefig(path, dpi=150)
        pyplot.close(figure)


def _choose_panels(rows: Sequence[Row]) -> list[_Panel]:
    """Return a panel for each of memory, device count and uplink traffic that varies, or else a latency panel."""
    panels = []
    if len({row["memory_bytes"] for row in rows}) > 1:
        memory = "memory of each device, MiB"
        panels.append(_Panel("memory", memory, lambda row: row["memory_bytes"] / 2**20, "memory_bytes"))
    if len({row["devices"] for row in rows}) > 1:
        panels.append(_Panel("devices", "devices", lambda row: row["devices"], "devices"))
    if any(row["uplink_bytes"] for row in rows):
        panels.append(
            _Panel("uplink", "on the uplink, kB a request", lambda row: uplink_bytes_per_request(row) / 1e3, None)
        )
    return panels or [_Panel("p95", "p95 once warm, ms", lambda row: row["p95_warm_ms"] or 0.0, None)]


def _draw_panel(axis: Any, panel: _Panel, rows: Sequence[Row]) -> None:
    best = pareto_front(rows)
    axis.plot([panel.x_value(row) for row in best], [_hit_rate_percent(row) for row in best], linestyle="", marker="o",
              markersize=12, markerfacecolor="none", color=_GRAY, zorder=1, label=_PARETO_LABEL)  # fmt: skip
    for number, (label, members) in enumerate(_group_series(rows, panel.setting).items()):
        points = sorted((panel.x_value(row), _hit_rate_percent(row)) for row in members)
        axis.plot(*zip(*points, strict=True), color=f"C{number % 10}", marker=_MARKERS[number % len(_MARKERS)],
                  markersize=5, linewidth=1.6 if panel.setting else 0, label=label, zorder=2)  # fmt: skip
    values = sorted({panel.x_value(row) for row in rows})
    if values[0] > 0 and values[-1] / values[0] > 3:
        axis.set_xscale("log")
    if panel.setting is not None:
        axis.set_xticks(values, [f"{value:g}" for value in values])
        axis.minorticks_off()
    else:
        axis.xaxis.set_major_formatter("{x:g}")
        if values[-1] < 10 * values[0]:  # The range may contain no major tick.
            axis.xaxis.set_minor_formatter("{x:g}")
            axis.tick_params(axis="x", which="minor", labelsize=9)
        else:
            axis.xaxis.set_minor_formatter("")
    axis.set_xlabel(panel.label)
    axis.grid(alpha=0.25)
    axis.legend(
        loc="upper center",
        bbox_to_anchor=(0.5, -0.13),
        ncols=_legend_column_count(_legend_labels(rows, panel)),
        frameon=False,
        fontsize=9,
    )


def _legend_labels(rows: Sequence[Row], panel: _Panel) -> list[str]:
    return [_PARETO_LABEL, *_group_series(rows, panel.setting)]


def _legend_column_count(labels: Sequence[str]) -> int:
    return max(1, min(_LEGEND_WIDTH_CHARS // (max(map(len, labels)) + 4), math.ceil(len(labels) / 3)))


def _widen_y_axis(axis: Any) -> None:
    """Widen the y axis toward `_Y_RANGE_MIN` percentage points, clamped to the range of valid hit rates."""
    low, high = axis.get_ylim()
    padding = max(0.0, _Y_RANGE_MIN - (high - low)) / 2
    low, high = max(0.0, low - padding), min(100.5, high + padding)
    axis.set_ylim(low, high)


def _group_series(rows: Sequence[Row], x_setting: str | None) -> dict[str, list[Row]]:
    """Group the rows that differ only in `x_setting`, keyed by a legend label built from their other settings."""
    varying = [
        name for name in SETTINGS if name not in ("seed", x_setting) and len({str(row[name]) for row in rows}) > 1
    ]
    series: dict[str, list[Row]] = {}
    for row in rows:
        series.setdefault(", ".join(_format_setting(name, row[name]) for name in varying) or "each run", []).append(row)
    return series


def _format_setting(name: str, value: Any) -> str:
    if name in ("memory_bytes", "disk_bytes"):
        return f"{value / 2**20:g} MiB" + (" disk" if name == "disk_bytes" else "")
    if name in ("devices", "hours", "replicas"):
        return format_count(name, value)
    if name == "cloud":
        return "cloud" if value else "no cloud"
    return str(value)


def _hit_rate_percent(row: Row) -> float:
    percent: float = row["hit_rate_warm"] * 100
    return percent
