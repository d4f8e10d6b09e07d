"""Draws what became of a source's frames over time: how many were encoded, reused or fetched."""

from __future__ import annotations

import time
from collections import Counter
from typing import TYPE_CHECKING, Any

from ...protocol.errors import InvalidValue

if TYPE_CHECKING:
    from ..video.watch import Frame

# As many as a picture shows; past that every second one goes, so that a camera may be watched for months.
_POINTS_MAX = 4096


class Plot:
    """Counts by time, and writes them as a picture."""

    def __init__(self, path: str) -> None:
        """InvalidValue or OSError if there could be no picture: better now than after a night."""
        try:
            import matplotlib.figure as figures
        except ImportError:
            raise InvalidValue("--plot needs matplotlib: pip install matplotlib") from None
        with open(path, "ab"):
            pass
        self._figures: Any = figures
        self._path = path
        self._counts: Counter[str] = Counter()
        self._points: list[tuple[float, Counter[str]]] = []
        self._every = 1

    def add(self, frame: Frame) -> None:
        """Count `frame`."""
        self._counts[frame.how] += 1
        if self._counts.total() % self._every == 0:
            self._points.append((frame.time, Counter(self._counts)))
        if len(self._points) > _POINTS_MAX:
            self._points = self._points[1::2]
            self._every *= 2

    def write(self, title: str) -> None:
        """Draw what has been counted. OSError."""
        figure = self._figures.Figure(figsize=(8, 4.5), layout="constrained")
        axes = figure.add_subplot()
        times, counts = [point[0] for point in self._points], [point[1] for point in self._points]
        is_of_day = bool(times) and times[0] > 1e9
        start = times[0] if is_of_day else 0.0
        hows = sorted(self._counts, key=["encoded", "reused", *self._counts].index)
        axes.stackplot([at - start for at in times], [[count[how] for count in counts] for how in hows], labels=hows)
        since = f" since {time.strftime('%Y-%m-%d %H:%M:%S', time.localtime(start))}" if is_of_day else ""
        axes.set(title=title, xlabel=f"seconds{since}", ylabel="frames")
        if hows:
            axes.legend(loc="upper left")
        try:
            figure.savefig(self._path, format="svg" if self._path.endswith(".svg") else "png", dpi=120)
        except OSError as error:  # which names no file if the disk is full
            raise OSError(error.errno, error.strerror, self._path) from None
