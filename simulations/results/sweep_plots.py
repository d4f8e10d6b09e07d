"""Plots a sweep's hit rate against memory, devices, sites and uplink traffic, and compares the setups."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from pathlib import Path
from typing import Any

from ...common.escaping import escape_controls
from ...common.plotting import load_matplotlib
from .assumptions import describe_assumptions, describe_library
from .comparison import configured_setup
from .conclusion import SETUPS
from .plots import SETUP_COLORS, STYLE
from .report import conclude_sweep, format_count
from .sweep import SETTINGS, Row, average_over_seeds, pareto_front, scores, uplink_bytes_per_request

_MARKERS = "osD^vPX"
_GRAY = "#555555"
_PARETO_LABEL = "Pareto front"
_LEGEND_WIDTH_CHARS = 52
"""The number of legend characters that fit across one panel."""
_COMPARED_MAX = 24
_Y_RANGE_MIN = 10.0
"""The minimum range of the hit rate axis in percentage points, so that noise does not look like an effect."""


@dataclass(frozen=True)
class _Panel:
    name: str
    label: str
    x_value: Callable[[Row], float]
    setting: str | None
    """The setting on the x axis, if there is one; lines join runs that differ only in it."""


def plot_sweep(rows: Sequence[Row], path: Path, caveats: Sequence[str] = ()) -> None:
    """Save a plot of hit rates averaged over seeds, with the Pareto front circled.

    Raises `InvalidValue` if matplotlib is missing.
    """
    pyplot = load_matplotlib("pyplot", "simulations")
    averages = [row for row in average_over_seeds(rows) if row["hit_rate_warm"] is not None]
    panels = _choose_panels(averages)
    with pyplot.rc_context(STYLE):
        legend_height = 0.4 + 0.2 * max(
            math.ceil(len(labels) / _legend_column_count(labels))
            for labels in map(partial(_legend_labels, averages), panels)
        )
        compared = averages if len(averages) <= _COMPARED_MAX else pareto_front(averages)[:_COMPARED_MAX]
        heights = [1.8 + 0.3 * len(compared), 3.6 + legend_height]
        figure = pyplot.figure(figsize=(5.4 * max(2, len(panels)) + 1, sum(heights) + 1), layout="constrained")
        top, bottom = figure.subfigures(2, 1, height_ratios=heights)
        _draw_comparison(top, compared)
        axes = bottom.subplots(1, len(panels), squeeze=False, sharey=True)
        for axis, panel in zip(axes[0], panels, strict=True):
            _draw_panel(axis, panel, averages)
        axes[0][0].set_ylabel("hit rate after warmup (%)")
        _widen_y_axis(axes[0][0])
        runs = f", means of {seeds} seeds" if (seeds := max(row["runs"] for row in averages)) > 1 else ""
        assumed = textwrap.fill(describe_assumptions(averages), 110)
        figure.suptitle(f"{escape_controls(rows[0]['name'])}: {len(rows)} runs{runs}\n{assumed}", fontsize=13)
        footer = [textwrap.fill(line, 100) for line in (*caveats, conclude_sweep(averages))]
        figure.supxlabel("\n".join(footer), fontsize=13, fontweight="bold")
        figure.savefig(path, dpi=120)
        pyplot.close(figure)


def _draw_comparison(figure: Any, rows: Sequence[Row]) -> None:
    """Draw the mean latency and hit rate of every setup, with one line of dots per configuration."""
    latency_axis, hit_axis = figure.subplots(1, 2, sharey=True)
    positions = range(len(rows))
    for (setup, label), marker in zip(SETUPS.items(), "sDox", strict=True):
        style = {"color": SETUP_COLORS[setup], "marker": marker, "linestyle": "", "markeredgewidth": 2}
        latency_axis.plot([scores(row)[setup].mean_ms for row in rows], positions, **style)
        hit_axis.plot([100 * row[f"hit_rate_warm_{setup}"] for row in rows], positions, label=label, **style)
    best = [100 * row["best_hit_rate_warm"] for row in rows]
    hit_axis.plot(best, positions, "k|", markersize=16, label="best possible")
    latency_axis.set_yticks(positions, _label_rows(rows, None))
    latency_axis.set(xlabel="mean latency after warmup (ms)", xlim=(0, None), ylim=(len(rows) - 0.5, -0.5))
    hit_axis.set(xlabel="hit rate after warmup (%)", xlim=(-3, 103))
    hit_axis.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
    for axis in (latency_axis, hit_axis):
        axis.grid(alpha=0.25)


def _choose_panels(rows: Sequence[Row]) -> list[_Panel]:
    """Return a panel for each of memory, devices, sites and uplink traffic that varies, or else a latency panel."""
    panels = []
    if len({row["memory_bytes"] for row in rows}) > 1:
        memory = "memory per device (MiB)"
        panels.append(_Panel("memory", memory, lambda row: row["memory_bytes"] / 2**20, "memory_bytes"))
    for setting in ("devices", "sites"):
        if len({row[setting] for row in rows}) > 1:
            panels.append(_Panel(setting, setting, itemgetter(setting), setting))
    if any(row["uplink_bytes"] for row in rows):
        panels.append(
            _Panel("uplink", "uplink traffic per request (kB)", lambda row: uplink_bytes_per_request(row) / 1e3, None)
        )
    return panels or [_Panel("p95", "p95 after warmup (ms)", lambda row: row["p95_warm_ms"] or 0.0, None)]


def _draw_panel(axis: Any, panel: _Panel, rows: Sequence[Row]) -> None:
    best = pareto_front(rows)
    axis.plot([panel.x_value(row) for row in best], [_hit_rate_percent(row) for row in best], linestyle="", marker="o",
              markersize=12, markerfacecolor="none", color=_GRAY, zorder=1, label=_PARETO_LABEL)  # fmt: skip
    colors = {label: SETUP_COLORS[setup] for setup, label in SETUPS.items()}
    for number, (label, members) in enumerate(_group_series(rows, panel.setting).items()):
        points = sorted((panel.x_value(row), _hit_rate_percent(row)) for row in members)
        color = colors.get(label, f"C{number % 10}")
        axis.plot(*zip(*points, strict=True), color=color, marker=_MARKERS[number % len(_MARKERS)],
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
    series: dict[str, list[Row]] = {}
    for label, row in zip(_label_rows(rows, x_setting), rows, strict=True):
        series.setdefault(label or SETUPS[configured_setup(row["cloud"])], []).append(row)
    return series


def _label_rows(rows: Sequence[Row], x_setting: str | None) -> list[str]:
    """Describe each row by the settings that vary, other than the seed and `x_setting`."""
    varying = [
        name for name in SETTINGS if name not in ("seed", x_setting) and len({str(row[name]) for row in rows}) > 1
    ]
    return [", ".join(_format_setting(name, row[name]) for name in varying) for row in rows]


def _format_setting(name: str, value: Any) -> str:
    if name in ("memory_bytes", "disk_bytes"):
        return f"{value / 2**20:g} MiB" + (" disk" if name == "disk_bytes" else "")
    if name in ("devices", "hours", "replicas", "sites"):
        return format_count(name, value)
    if name == "library":
        return describe_library(value)
    if name == "cloud_ms" and value is not None:
        return f"cloud at {value:g} ms"
    if name == "cloud":
        return "cloud" if value else "no cloud"
    return escape_controls(str(value))


def _hit_rate_percent(row: Row) -> float:
    percent: float = row["hit_rate_warm"] * 100
    return percent
