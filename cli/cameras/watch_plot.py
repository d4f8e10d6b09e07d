"""Plots how many frames were encoded, reused and fetched over time."""

from __future__ import annotations

import time
from collections import Counter
from typing import TYPE_CHECKING

from ...common.plotting import load_matplotlib

if TYPE_CHECKING:
    from ...client.video.watch import Frame

# A plot cannot resolve more points. Beyond this, every other point is dropped, so a camera can be watched for months.
_POINTS_MAX = 4096


class Plot:
    """Accumulates frame counts and saves them as a stacked area chart."""

    def __init__(self, path: str) -> None:
        """Check that the plot can be written, so that a long run does not fail at the end.

        Raises `InvalidValue` if matplotlib is missing and `OSError` if `path` is not writable.
        """
        self._figures = load_matplotlib("figure")
        with open(path, "ab"):
            pass
        self._path = path
        self._counts: Counter[str] = Counter()
        self._points: list[tuple[float, Counter[str]]] = []
        self._stride = 1

    def add(self, frame: Frame) -> None:
        """Count `frame` under its outcome, downsampling the history if it is full."""
        self._counts[frame.how] += 1
        if self._counts.total() % self._stride == 0:
            self._points.append((frame.time, Counter(self._counts)))
        if len(self._points) > _POINTS_MAX:
            self._points = self._points[1::2]
            self._stride *= 2

    def write(self, title: str) -> None:
        """Save the chart as SVG if the path ends in `.svg`, otherwise as PNG. Raises `OSError` if writing fails."""
        figure = self._figures.Figure(figsize=(8, 4.5), layout="constrained")
        axes = figure.add_subplot()
        times, counts = [point[0] for point in self._points], [point[1] for point in self._points]
        is_unix_time = bool(times) and times[0] > 1e9
        start = times[0] if is_unix_time else 0.0
        outcomes = sorted(self._counts, key=["encoded", "reused", *self._counts].index)
        axes.stackplot(
            [at - start for at in times],
            [[count[outcome] for count in counts] for outcome in outcomes],
            labels=outcomes,
        )
        since = f" since {time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(start))}" if is_unix_time else ""
        axes.set(title=title, xlabel=f"seconds{since}", ylabel="frames")
        if outcomes:
            axes.legend(loc="upper left")
        try:
            figure.savefig(self._path, format="svg" if self._path.endswith(".svg") else "png", dpi=120)
        except OSError as error:  # Add the file name, which a disk-full error lacks.
            raise OSError(error.errno, error.strerror, self._path) from None
