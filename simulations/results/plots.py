"""Presentation-ready plots of a run: serving tiers over time, latency, per-device load and network traffic."""

from __future__ import annotations

import importlib
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ..outputs import require_matplotlib
from ..record import Outcome, RunRecord
from ..workloads.requests import HOUR_S
from .measure import TIERS, always_encode_latencies, cloud_only_latencies
from .report import format_count

# Ordered from fastest to slowest. The Okabe-Ito palette works in grayscale and for color-blind readers.
COLORS = {"memory": "#009E73", "disk": "#56B4E9", "peer": "#0072B2", "cloud": "#CC79A7", "encoder": "#D55E00"}
_GRAY = "#555555"
_BINS_MIN, _BINS_MAX, _REQUESTS_PER_BIN, _REQUESTS_MIN = 12, 96, 150, 60  # Smaller bins would be noisy.
_PANEL_INCHES = 7.2
"""Four panels of this width fill a slide on which 12-point text is legible from the back of a room."""


def plot(record: RunRecord, result: dict[str, Any], path: Path) -> None:
    """Save a four-panel figure of a run to `path`. Raises `InvalidValue` if matplotlib is missing."""
    require_matplotlib()
    pyplot = importlib.import_module("matplotlib.pyplot")
    with pyplot.rc_context({"font.size": 12, "axes.spines.top": False, "axes.spines.right": False}):
        figure, axes = pyplot.subplots(
            2, 2, figsize=(2 * _PANEL_INCHES, 2 * 0.66 * _PANEL_INCHES), layout="constrained"
        )
        scenario = result["scenario"]
        figure.suptitle(
            f"{scenario['name']}: {scenario['devices']} × {scenario['device']}, {scenario['model']}, {scenario['link']}"
            f", {scenario['memory_bytes'] / 2**20:g} MiB each, {scenario['policy']}, "
            f"{format_count('replicas', scenario['replicas'])}\n{_format_headline(result)}",
            fontsize=14, fontweight="bold",
        )  # fmt: skip
        _plot_tier_shares(axes[0][0], record)
        _plot_latency_cdf(axes[0][1], record)
        _plot_requests_by_device(axes[1][0], result)
        _plot_traffic(axes[1][1], result, float(record.requests.times[-1]) / HOUR_S)
        figure.savefig(path, dpi=150)
        pyplot.close(figure)


def _format_headline(result: dict[str, Any]) -> str:
    hit_rate = result["hit_rate"] or 0.0
    return (
        f"{result['requests']:,} requests in {format_count('hours', result['scenario']['hours'])}: "
        f"{hit_rate:.0%} hits, {result['encodes']:,} encodes"
    )


def _plot_tier_shares(axis: Any, record: RunRecord) -> None:
    served = record.outcomes <= Outcome.ENCODER
    times, outcomes = record.requests.times[served] / HOUR_S, record.outcomes[served]
    end = max(float(times[-1]), 1e-9)
    edges = _bin_edges(times, end)
    counts = np.array([np.histogram(times[outcomes == number], edges)[0] for number in range(len(TIERS))])
    totals = counts.sum(axis=0)
    shares = np.where(totals > 0, counts / np.maximum(totals, 1), np.nan) * 100
    active_tiers = [number for number in range(len(TIERS)) if counts[number].any()]
    bottom = np.zeros(len(totals))
    for number in active_tiers:
        axis.bar(edges[:-1], shares[number], np.diff(edges), bottom, align="edge",
                 color=COLORS[TIERS[number]], label=TIERS[number], linewidth=0)  # fmt: skip
        bottom = bottom + np.nan_to_num(shares[number])
    axis.set(xlim=(0, end), ylim=(0, 100), xlabel="hours since the start", ylabel="% of requests", title="Who answered")
    _add_legend(axis, columns=len(active_tiers))


def _bin_edges(times: NDArray[np.float64], end: float) -> NDArray[np.float64]:
    """Return equal-width histogram bin edges, merging each sparse bin (at night, for example) into the next."""
    bins = min(_BINS_MAX, max(_BINS_MIN, len(times) // _REQUESTS_PER_BIN))
    equal = np.linspace(0, end, bins + 1)
    count_min = min(_REQUESTS_MIN, len(times) // bins)
    edges, accumulated = [0.0], 0
    for edge, count in zip(equal[1:], np.histogram(times, equal)[0], strict=True):
        accumulated += count
        if accumulated >= count_min:
            edges.append(float(edge))
            accumulated = 0
    if len(edges) == 1:
        return np.array([0.0, end])
    edges[-1] = end  # Merge the remainder into the last bin.
    return np.array(edges)


def _add_legend(axis: Any, columns: int) -> None:
    """Put the legend below the plot, where it covers nothing."""
    axis.legend(loc="upper center", bbox_to_anchor=(0.5, -0.14), ncols=columns, frameon=False, fontsize=11)


def _plot_latency_cdf(axis: Any, record: RunRecord) -> None:
    served = record.outcomes <= Outcome.ENCODER
    curves = {
        "with the cache": (record.latencies[served], COLORS["memory"], "-", 3.0),
        "always encode": (always_encode_latencies(record)[served], COLORS["encoder"], "--", 2.2),
        "in the cloud": (cloud_only_latencies(record)[served], COLORS["cloud"], ":", 2.6),
    }
    for label, (latencies, color, style, width) in curves.items():
        values, shares = _latency_cdf(latencies)
        mean = f"{label}, mean {float(latencies.mean()) * 1000:.3g} ms"
        axis.plot(values, shares, style, color=color, linewidth=width, label=mean)
    axis.set_xscale("log")
    axis.xaxis.set_major_formatter("{x:g}")
    axis.set(ylim=(0, 101), xlabel="milliseconds", ylabel="% of requests answered by then", title="How fast")
    axis.grid(alpha=0.25)
    _add_legend(axis, columns=2)


def _latency_cdf(latencies: NDArray[np.float64]) -> tuple[NDArray[np.float64], NDArray[np.float64]]:
    """Return 1,001 points of the latency CDF, as milliseconds and percentiles."""
    shares = np.linspace(0, 100, 1001)
    values: NDArray[np.float64] = np.percentile(latencies, shares) * 1000
    return values, shares


def _plot_requests_by_device(axis: Any, result: dict[str, Any]) -> None:
    devices = result["by_device"]
    bottom = np.zeros(len(devices))
    for tier in TIERS:
        counts = np.array([device[tier] for device in devices], float)
        if counts.any():
            axis.bar(range(len(devices)), counts, 0.8, bottom, color=COLORS[tier], label=tier, linewidth=0)
            bottom += counts
    few = len(devices) <= 20
    axis.set_xticks(range(len(devices)) if few else [], [device["device"] for device in devices] if few else [])
    axis.yaxis.set_major_formatter("{x:,.0f}")
    axis.set(xlabel="device" if few else f"{len(devices)} devices", ylabel="requests", title="By device",
             ylim=(0, max(1.0, bottom.max() * 1.02)))  # fmt: skip
    _add_legend(axis, columns=len(TIERS))


def _plot_traffic(axis: Any, result: dict[str, Any], end: float) -> None:
    """Plot the hourly traffic on each link. The run ends at `end` hours, so the last hour may be partial."""
    rows = result["by_hour"]
    edges = np.array([*(float(row["hour"]) for row in rows), max(end, rows[-1]["hour"] + 1 / 60)])
    baseline = result["without_cache"]["cloud_only"]["bytes"]
    requests = max(1, result["requests"])
    curves = {
        "between devices": ([row["bytes"]["lan"] for row in rows], COLORS["peer"], "-"),
        "up to the cloud": ([row["bytes"]["uplink_up"] for row in rows], COLORS["cloud"], "-"),
        "down from it": ([row["bytes"]["uplink_down"] for row in rows], COLORS["disk"], "-"),
        "up, if all were encoded in the cloud":
            ([row["requests"] * baseline["uplink_up"] / requests for row in rows], _GRAY, ":"),
    }  # fmt: skip
    for label, (values, color, style) in curves.items():
        if any(values):
            rates = np.array(values, float) / 1e6 / np.diff(edges)
            axis.stairs(np.where(rates > 0, rates, np.nan), edges, baseline=None, linestyle=style, color=color,
                        linewidth=2, label=label)  # fmt: skip
    axis.set_yscale("log")
    axis.yaxis.set_major_formatter("{x:g}")
    low, high = axis.get_ylim()
    axis.yaxis.set_minor_formatter("{x:g}" if high < 10 * low else "")  # The range may contain no power of ten.
    axis.set(xlim=(0, edges[-1]), xlabel="hours since the start", ylabel="MB per hour", title="Over the links")
    axis.grid(alpha=0.25)
    _add_legend(axis, columns=2)
