"""The table and plot of `edgecache-sim policies`."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from ...common.columns import format_columns
from ...common.escaping import escape_controls
from ...common.plotting import load_matplotlib
from .policies import POLICY_FACTORIES, Result

# Twelve colors that are distinguishable as thin lines on white. Each policy has the same color in every plot.
_PALETTE = (
    *("#9e9e9e", "#1f77b4", "#8c564b", "#17becf", "#bcbd22", "#2ca02c"),
    *("#e377c2", "#00695c", "#ff7f0e", "#9467bd", "#283593", "#d62728"),
)
COLORS = {"belady": "black"} | dict(zip([name for name in POLICY_FACTORIES if name != "belady"], _PALETTE, strict=True))

_COLUMNS_MAX = 3  # Subplots per row.
_LEGEND_COLUMNS_PER_PLOT = 3


def format_table(results: Sequence[Result]) -> str:
    """Format hit ratios with a row per trace and size and a column per policy.

    The last rows show each policy's mean and, if Belady's algorithm was run, its mean relative to that.
    """
    policies = list(dict.fromkeys(result.policy for result in results))
    cells: dict[str, dict[str, float]] = {}
    for result in results:
        cell = f"{escape_controls(result.trace)} {result.size_fraction * 100:.3g} %"
        cells.setdefault(cell, {})[result.policy] = result.hit_ratio
    rows = [[cell, *(_format_ratio(hit_ratios[policy]) for policy in policies)] for cell, hit_ratios in cells.items()]
    rows.append(["mean", *(_format_ratio(fmean(row[policy] for row in cells.values())) for policy in policies)])
    if "belady" in policies and all(row["belady"] for row in cells.values()):
        shares = (fmean(row[policy] / row["belady"] for row in cells.values()) for policy in policies)
        rows.append(["relative to Belady", *(_format_ratio(share) for share in shares)])
    return "\n".join(format_columns([["", *policies], *rows], numeric=True))


def plot(results: Sequence[Result], path: Path) -> None:
    """Save a plot of hit ratio against cache size for each trace. Raises `InvalidValue` if matplotlib is missing."""
    pyplot = load_matplotlib("pyplot", "simulations")
    traces = list(dict.fromkeys(result.trace for result in results))
    columns = min(_COLUMNS_MAX, len(traces))
    rows = math.ceil(len(traces) / columns)
    policies = list(dict.fromkeys(result.policy for result in results))
    legend_rows = math.ceil(len(policies) / (_LEGEND_COLUMNS_PER_PLOT * columns))
    legend_height, height = 0.2 + 0.24 * legend_rows, 3.4 * rows  # Inches.
    figure, axes = pyplot.subplots(rows, columns, figsize=(4.2 * columns, height + legend_height), squeeze=False)
    for axis, trace in zip(axes.flat, traces, strict=False):
        for policy in policies:
            points = sorted((r.size_fraction, r.hit_ratio) for r in results if (r.trace, r.policy) == (trace, policy))
            style = {"color": COLORS[policy], "linestyle": "--" if policy == "belady" else "-"}
            axis.plot(*zip(*points, strict=True), marker="o", markersize=3, linewidth=1.2, label=policy, **style)
        axis.set_title(escape_controls(trace), parse_math=False)
        axis.set_xscale("log")
        axis.set_xlabel("cache size, relative to the footprint")
        axis.set_ylabel("hit ratio")
        axis.grid(alpha=0.3)
        ticks = sorted({result.size_fraction for result in results})
        axis.set_xticks(ticks, [f"{fraction * 100:g} %" for fraction in ticks])
        axis.minorticks_off()
    for axis in axes.flat[len(traces) :]:
        axis.set_visible(False)
    legend_columns = math.ceil(len(policies) / legend_rows)
    figure.legend(*axes.flat[0].get_legend_handles_labels(), loc="lower center", ncols=legend_columns, frameon=False)
    figure.tight_layout(rect=(0, legend_height / (height + legend_height), 1, 1))
    figure.savefig(path, dpi=150)
    pyplot.close(figure)


def _format_ratio(value: float) -> str:
    return f"{value:.4f}"
