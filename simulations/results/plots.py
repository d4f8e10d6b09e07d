"""Plots of a run: latency and hit rate of every setup, then tiers, devices and traffic of the configured one."""

from __future__ import annotations

import textwrap
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from ...common.escaping import escape_controls
from ...common.plotting import load_matplotlib
from ..record import Outcome, RunRecord
from ..workloads.requests import HOUR_S
from .assumptions import describe_assumptions
from .comparison import Records, configured_setup
from .conclusion import SETUPS
from .measure import TIERS
from .report import format_title

# Ordered from fastest to slowest. The Okabe-Ito palette works in grayscale and for color-blind readers.
COLORS = {"memory": "#009E73", "disk": "#56B4E9", "peer": "#0072B2", "cloud": "#CC79A7", "encoder": "#D55E00"}
_GRAY = "#555555"
_BINS_MIN, _BINS_MAX, _REQUESTS_PER_BIN, _REQUESTS_MIN = 12, 96, 150, 60  # Smaller bins would be noisy.
SETUP_COLORS = {"no_cache": "#999999", "local": "#E69F00", "cluster": "#0072B2", "cluster_cloud": "#CC79A7"}
STYLE = {
    "font.size": 12,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "text.parse_math": False,  # Names from a log may contain dollar signs.
}
_NAMED_DEVICES_MAX, _NAME_CHARS_MAX = 24, 20


def plot(records: Records, result: dict[str, Any], path: Path) -> None:
    """Save a six-panel figure of a run to `path`. Raises `InvalidValue` if matplotlib is missing."""
    pyplot = load_matplotlib("pyplot", "simulations")
    setup = configured_setup(result["scenario"]["cloud"])
    inference = result["device_figures"]["encode_ms"]
    with pyplot.rc_context(STYLE):
        figure, (top, bottom) = pyplot.subplots(2, 3, figsize=(16, 10), layout="constrained")
        figure.suptitle(
            f"{format_title(result['scenario'])}\n{result['requests']:,} requests for {result['unique_images']:,} "
            f"images, {inference['value']:g} ms per inference ({inference['kind']})\n"
            + describe_assumptions([result["scenario"]]),
            fontsize=14,
        )
        footer = [*(f"Warning: {warning}" for warning in result["warnings"]), result["conclusion"]]
        figure.supxlabel("\n".join(textwrap.fill(line, 140) for line in footer), fontsize=13, fontweight="bold")
        _plot_setups(top[0], top[1], result)
        _plot_latency_cdf(top[2], records)
        _plot_tier_shares(bottom[0], records[setup])
        _plot_requests_by_device(bottom[1], result)
        _plot_traffic(bottom[2], result, float(records[setup].requests.times[-1]) / HOUR_S)
        for axis in bottom:
            axis.set_title(f"{axis.get_title()} ({SETUPS[setup]})")
        figure.savefig(path, dpi=120)
        pyplot.close(figure)


def _plot_setups(latency_axis: Any, hit_axis: Any, result: dict[str, Any]) -> None:
    totals = [result["comparison"][setup] for setup in SETUPS]
    labels, colors = [label.replace(" +", "\n+") for label in SETUPS.values()], list(SETUP_COLORS.values())
    bars = latency_axis.bar(labels, [total["latency_ms"]["warm"]["mean"] or 0.0 for total in totals], color=colors)
    latency_axis.bar_label(bars, fmt="%.1f")
    latency_axis.set(title="Mean latency after warmup", ylabel="ms")
    rates = [100 * (rate or 0.0) for rate in (*(total["hit_rate"] for total in totals), result["best_hit_rate"])]
    labels = [*(label.replace(" cache", "\ncache") for label in labels), "best\npossible"]
    bars = hit_axis.bar(labels, rates, color=[*colors, "white"], edgecolor=[*colors, _GRAY])
    hit_axis.bar_label(bars, fmt="%.1f%%")
    hit_axis.set(title="Hit rate", ylabel="% of requests", ylim=(0, 106))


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
    axis.set(xlim=(0, end), ylim=(0, 100), xlabel="time (h)", ylabel="% of requests", title="Requests by tier")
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
    axis.legend(
        loc="upper center",
        bbox_to_anchor=(0.5, -0.17),
        ncols=columns,
        frameon=False,
        fontsize=11,
        columnspacing=1,
        handlelength=1.4,
    )


def _plot_latency_cdf(axis: Any, records: Records) -> None:
    for setup, record in records.items():
        values, shares = _latency_cdf(record.latencies[record.outcomes <= Outcome.ENCODER])
        style = "--" if record.scenario.cloud else "-"  # The two cluster curves often coincide.
        axis.plot(values, shares, style, color=SETUP_COLORS[setup], linewidth=2.2, label=SETUPS[setup])
    axis.set_xscale("log")
    axis.xaxis.set_major_formatter("{x:g}")
    low, high = axis.get_xlim()
    axis.xaxis.set_minor_formatter("{x:g}" if high < 10 * low else "")
    axis.set(ylim=(0, 101), xlabel="latency (ms)", ylabel="percentile", title="Latency distribution")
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
    names = [_shorten(device["device"]) for device in devices] if len(devices) <= _NAMED_DEVICES_MAX else []
    axis.set_xticks(range(len(names)), names, rotation=90 if sum(map(len, names)) > 36 else 0, fontsize=10)
    axis.yaxis.set_major_formatter("{x:,.0f}")
    axis.locator_params(axis="y", integer=True)
    axis.set(xlabel="" if names else f"{len(devices)} devices", ylabel="requests", title="Requests by device",
             ylim=(0, max(1.0, bottom.max() * 1.02)))  # fmt: skip


def _shorten(name: str) -> str:
    """Return a printable label for a device. Long names keep their end, where they usually differ."""
    label = escape_controls(name)
    return label if len(label) <= _NAME_CHARS_MAX else f"…{label[1 - _NAME_CHARS_MAX :]}"


def _plot_traffic(axis: Any, result: dict[str, Any], end: float) -> None:
    """Plot the hourly traffic on each link. The run ends at `end` hours, so the last hour may be partial."""
    rows = result["by_hour"]
    edges = np.array([*(float(row["hour"]) for row in rows), max(end, rows[-1]["hour"] + 1 / 60)])
    baseline = result["without_cache"]["cloud_only"]["bytes"]
    requests = max(1, result["requests"])
    curves = {
        "peer traffic": ([row["bytes"]["lan"] for row in rows], COLORS["peer"], "-"),
        "cloud upload": ([row["bytes"]["uplink_up"] for row in rows], COLORS["cloud"], "-"),
        "cloud download": ([row["bytes"]["uplink_down"] for row in rows], COLORS["disk"], "-"),
        "upload for cloud inference":
            ([row["requests"] * baseline["uplink_up"] / requests for row in rows], _GRAY, ":"),
    }  # fmt: skip
    if len(rows) == 1:  # Traffic is metered by the hour, so the curves of a shorter run would be flat.
        for label, (values, color, _) in curves.items():
            bars = axis.bar(textwrap.fill(label, 10), values[0] / 1e6 / edges[-1], color=color)
            axis.bar_label(bars, fmt="%.1f")
        axis.set(ylabel="MB per hour", title="Network traffic")
        return
    for label, (values, color, style) in curves.items():
        if any(values):
            rates = np.array(values, float) / 1e6 / np.diff(edges)
            axis.stairs(np.where(rates > 0, rates, np.nan), edges, baseline=None, linestyle=style, color=color,
                        linewidth=2, label=label)  # fmt: skip
    axis.set_yscale("log")
    axis.yaxis.set_major_formatter("{x:g}")
    low, high = axis.get_ylim()
    axis.yaxis.set_minor_formatter("{x:g}" if high < 10 * low else "")  # The range may contain no power of ten.
    axis.set(xlim=(0, edges[-1]), xlabel="time (h)", ylabel="MB per hour", title="Network traffic")
    axis.grid(alpha=0.25)
    _add_legend(axis, columns=2)
