"""The table and plot of `edgecache-sim policies`."""

from __future__ import annotations

import importlib
import math
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

from ...common.columns import format_columns
from ..outputs import require_matplotlib
from .policies import MAKERS, Result

# Twelve that are told apart, also as thin lines on white. A policy has the same one in each plot.
_COLOURS = (
    *("#9e9e9e", "#1f77b4", "#8c564b", "#17becf", "#bcbd22", "#2ca02c"),
    *("#e377c2", "#00695c", "#ff7f0e", "#9467bd", "#283593", "#d62728"),
)
COLOURS = {"belady": "black"} | dict(zip([name for name in MAKERS if name != "belady"], _COLOURS, strict=True))

_COLUMNS_MAX = 3  # plots side by side
_NAMES_BELOW = 3  # policies named side by side below each


def table(results: Sequence[Result]) -> str:
    """A line per trace and size, a column per policy; means below, also as shares of Belady's if included."""
    policies = list(dict.fromkeys(result.policy for result in results))
    cells: dict[str, dict[str, float]] = {}
    for result in results:
        cell = f"{result.trace} {result.size_fraction * 100:.3g} %"
        cells.setdefault(cell, {})[result.policy] = result.hit_ratio
    rows = [[cell, *(_ratio(hit_ratios[policy]) for policy in policies)] for cell, hit_ratios in cells.items()]
    rows.append(["mean", *(_ratio(fmean(row[policy] for row in cells.values())) for policy in policies)])
    if "belady" in policies and all(row["belady"] for row in cells.values()):
        shares = (fmean(row[policy] / row["belady"] for row in cells.values()) for policy in policies)
        rows.append(["mean of Belady's", *(_ratio(share) for share in shares)])
    return "\n".join(format_columns([["", *policies], *rows], numeric=True))


def plot(results: Sequence[Result], path: Path) -> None:
    """Plot hit ratio over size: one plot per trace, one line per policy. InvalidValue without matplotlib."""
    require_matplotlib()
    pyplot = importlib.import_module("matplotlib.pyplot")
    traces = list(dict.fromkeys(result.trace for result in results))
    columns = min(_COLUMNS_MAX, len(traces))
    rows = math.ceil(len(traces) / columns)
    policies = list(dict.fromkeys(result.policy for result in results))
    legend_rows = math.ceil(len(policies) / (_NAMES_BELOW * columns))
    below, height = 0.2 + 0.24 * legend_rows, 3.4 * rows  # in inches
    figure, axes = pyplot.subplots(rows, columns, figsize=(4.2 * columns, height + below), squeeze=False)
    for axis, trace in zip(axes.flat, traces, strict=False):
        for policy in policies:
            points = sorted((r.size_fraction, r.hit_ratio) for r in results if (r.trace, r.policy) == (trace, policy))
            style = {"color": COLOURS[policy], "linestyle": "--" if policy == "belady" else "-"}
            axis.plot(*zip(*points, strict=True), marker="o", markersize=3, linewidth=1.2, label=policy, **style)
        axis.set_title(trace)
        axis.set_xscale("log")
        axis.set_xlabel("size, share of all requested entries")
        axis.set_ylabel("hit ratio")
        axis.grid(alpha=0.3)
        shown = sorted({result.size_fraction for result in results})
        axis.set_xticks(shown, [f"{fraction * 100:g} %" for fraction in shown])
        axis.minorticks_off()
    for axis in axes.flat[len(traces) :]:
        axis.set_visible(False)
    names = math.ceil(len(policies) / legend_rows)
    figure.legend(*axes.flat[0].get_legend_handles_labels(), loc="lower center", ncols=names, frameon=False)
    figure.tight_layout(rect=(0, below / (height + below), 1, 1))
    figure.savefig(path, dpi=150)
    pyplot.close(figure)


def _ratio(value: float) -> str:
    return f"{value:.4f}"
