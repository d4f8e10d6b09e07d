"""Plots latency against fidelity, with one color per shortcut category and a line along the Pareto front."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any

from ...common.plotting import load_matplotlib
from .measure import Measurement

LOSS_SHOWN_MIN = 1e-4  # A logarithmic axis has no zero, and smaller losses would be invisible.
POINTS_SHOWN_MIN = -12.0
"""Top-1 changes below this many percentage points are clamped to the edge, since such results are unusable."""
ACCEPTABLE_LOSS_POINTS = 0.5
"""The top-1 loss, in percentage points, that most users would accept for speed. The plot marks it with a line."""

SLOWDOWN_MAX = 1.6
"""Results slower than this multiple of the baseline are omitted. bfloat16 is over ten times slower on some devices."""

RUNTIME_ONLY, COMBINED, OTHER = "runtime only", "combined", "other"
KINDS = {
    "smaller input": ("side ",),
    "adaptive resolution": ("small ", "cascade "),
    "fewer tokens": ("merge ", "prune ", "of the patches"),
    "early exit": ("exits ",),
    "fewer blocks": ("skip ", "depth ", "trained on features", "half of the blocks"),
    "attention variant": ("window", "shifted", "linear:", "performer", "linformer", "grouped", "kernels ", "allowed"),
    "fewer or smaller weights": ("heads", "channels", "products", "zeros", "groups of", "INT8 where", "float16"),
}
"""The substrings of a configuration's name that identify each shortcut category."""
COLORS = {RUNTIME_ONLY: "black", COMBINED: "tab:red", OTHER: "tab:gray"} | dict(
    zip(KINDS, ("tab:blue", "tab:cyan", "tab:green", "tab:orange", "tab:brown", "tab:pink", "tab:purple"), strict=True)
)


def find_pareto_front(rows: Sequence[Measurement], scores: Sequence[float]) -> list[int]:
    """Return the indexes of the rows that no other row beats in both latency and score, fastest first."""
    best: list[int] = []
    for index in sorted(range(len(rows)), key=lambda index: (rows[index].ms, -scores[index])):
        if not best or scores[index] > scores[best[-1]]:
            best.append(index)
    return best


def categorize(name: str) -> str:
    """Return the shortcut category of a configuration name, ignoring bridges and fidelity targets."""
    if ", " not in name:
        return RUNTIME_ONLY
    details = name.partition(", ")[2]
    kinds = [kind for kind, words in KINDS.items() if any(word in details for word in words)]
    return COMBINED if len(kinds) > 1 else kinds[0] if kinds else OTHER


def draw(rows: Sequence[Measurement], title: str, path: Path, points: Sequence[float] | None = None) -> None:
    """Save a plot of latency against cosine similarity to `path`. Requires the `tune` extra.

    The first row must be the baseline. If given, `points` holds the top-1 changes in percentage points and replaces
    cosine similarity on the vertical axis.
    """
    pyplot, ticker = load_matplotlib("pyplot", "tune"), load_matplotlib("ticker", "tune")
    shown = [index for index, row in enumerate(rows) if row.ms <= SLOWDOWN_MAX * rows[0].ms]
    rows, points = [rows[index] for index in shown], points and [points[index] for index in shown]
    if points is None:
        heights = [max(1 - row.cosine_mean, LOSS_SHOWN_MIN) for row in rows]
        best = labeled = find_pareto_front(rows, [-height for height in heights])
    else:
        heights = [max(point, POINTS_SHOWN_MIN) for point in points]
        best = find_pareto_front(rows, [min(point, 0.0) for point in points])  # Gains over the baseline are noise.
        labeled = list(dict.fromkeys([*best, *_find_fastest_acceptable(rows, points)]))
    figure, axes = pyplot.subplots(figsize=(12, 7))
    for kind, color in COLORS.items():
        chosen = [index for index, row in enumerate(rows) if categorize(row.name) == kind]
        if chosen:
            x, y = [rows[index].ms for index in chosen], [heights[index] for index in chosen]
            marker, size = ("s", 45) if kind == RUNTIME_ONLY else ("D" if kind == COMBINED else "o", 40)
            axes.scatter(x, y, s=size, c=color, marker=marker, label=kind, edgecolors="white", linewidths=0.5)
    axes.plot([rows[index].ms for index in best], [heights[index] for index in best], color="grey", lw=1, zorder=0)
    axes.set_xscale("log")
    axes.xaxis.set_major_locator(ticker.LogLocator(subs=(1, 2, 3, 5, 7)))
    axes.xaxis.set_major_formatter(ticker.FormatStrFormatter("%g"))
    axes.xaxis.set_minor_locator(ticker.NullLocator())
    axes.set_xlabel(f"milliseconds per image (left is faster; up to {SLOWDOWN_MAX:g} × the baseline)")
    if points is None:
        axes.set_yscale("log")
        axes.set_ylim(1.1, LOSS_SHOWN_MIN * 0.75)
        axes.yaxis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5)))
        maximum = 1.01 * LOSS_SHOWN_MIN
        formatter = ticker.FuncFormatter(lambda loss, _: f"{'≥ ' if loss < maximum else ''}{1 - loss:.4g}")
        axes.yaxis.set_major_formatter(formatter)
        axes.yaxis.set_minor_locator(ticker.NullLocator())
        axes.set_ylabel("mean cosine similarity to the baseline (higher is better)")
    else:
        axes.set_ylabel(f"top-1 change from the baseline (percentage points, clamped at {POINTS_SHOWN_MIN:g})")
        axes.axhline(-ACCEPTABLE_LOSS_POINTS, color="grey", lw=0.8, ls=":")
    axes.set_title(title, fontsize=11)
    axes.grid(alpha=0.25)
    axes.legend(fontsize=9, loc="center left", bbox_to_anchor=(1.01, 0.5))
    axes.margins(x=0.12)
    figure.tight_layout()
    figure.canvas.draw()  # Finalize the layout before placing labels.
    _place_labels(
        axes, [(rows[index].ms, heights[index], _shorten_name(rows[index].name)) for index in labeled], rows, heights
    )
    figure.savefig(path, dpi=110)
    pyplot.close(figure)


def _find_fastest_acceptable(rows: Sequence[Measurement], points: Sequence[float]) -> list[int]:
    """Return the index of the fastest row in each category that loses at most `ACCEPTABLE_LOSS_POINTS` of top-1."""
    acceptable = sorted(
        (index for index, change in enumerate(points) if change >= -ACCEPTABLE_LOSS_POINTS), key=lambda i: -rows[i].ms
    )
    return list({categorize(rows[index].name): index for index in acceptable}.values())


def _shorten_name(name: str) -> str:
    """Shorten a configuration name for use as a label by removing the runtime and bridge."""
    details = name.partition(", ")[2]
    return name if details in ("", "bridged") else details.replace(", bridged", "").replace(" of the classes", "")


def _place_labels(
    axes: Any, labels: Sequence[tuple[float, float, str]], rows: Sequence[Measurement], heights: Sequence[float]
) -> None:
    """Place each label as close to its point as possible without covering another point or label."""
    from matplotlib.text import Text

    figure = axes.figure
    renderer, frame = figure.canvas.get_renderer(), axes.get_window_extent()
    marks = [axes.transData.transform((row.ms, height)) for row, height in zip(rows, heights, strict=True)]
    taken: list[Any] = []
    for x, y, text in labels:
        for dx, dy, side in _iter_label_offsets():
            annotation = axes.annotate(
                text, (x, y), (dx, dy), textcoords="offset points", fontsize=8, ha=side, va="center",
                arrowprops={"arrowstyle": "-", "color": "grey", "lw": 0.6, "shrinkA": 0, "shrinkB": 3},
            )  # fmt: skip
            annotation.update_positions(renderer)
            box = Text.get_window_extent(annotation, renderer).expanded(1.02, 1.1)  # Excludes the leader line.
            is_inside = frame.x0 <= box.x0 and box.x1 <= frame.x1 and frame.y0 <= box.y0 and box.y1 <= frame.y1
            is_free = not any(box.overlaps(other) for other in taken) and not any(box.contains(*mark) for mark in marks)
            if is_inside and is_free:
                taken.append(box)
                break
            annotation.remove()


def _iter_label_offsets() -> Iterator[tuple[float, float, str]]:
    """Yield candidate label placements as (dx, dy, alignment), in points and nearest first."""
    tries = product((8, 16, 30, 50, 80), (0, 8, -8, 16, -16, 28, -28, 45, -45, 65, -65, 90, -90), ("left", "right"))
    for dx, dy, side in sorted(tries, key=lambda one: one[0] ** 2 + (1.5 * one[1]) ** 2):
        yield (dx if side == "left" else -dx), dy, side
