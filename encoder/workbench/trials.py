"""Builds and measures encoder configurations within a time budget, logging each result as it arrives."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

import numpy as np

from ...protocol.errors import InvalidValue
from ..runtimes import Array
from ..shortcuts.build import Built
from ..shortcuts.options import Options
from ..shortcuts.towers import Tower
from . import candidates, measure
from .measure import Row
from .subject import Bench, any_image

TIMED_IMAGES = 24
ROW_S = 4.0
"""No timing round starts after this long, so a large model is timed once and a small model three times."""
PROGRESS_S = 20.0
"""The interval between log lines that estimate the remaining time."""
GLANCED_IMAGES = 16
"""The number of images used to screen a configuration before its full evaluation."""
GLANCE_MARGIN = 0.02
"""How far below the required cosine similarity a configuration may score on that small sample and still pass."""


@dataclass
class Trials:
    """Runs trials and collects their results, baseline first. Ctrl-C stops the run and keeps the results so far."""

    work: Bench
    cosine_min: float
    with_memory: bool = False
    is_choosing: bool = False
    """Whether to discard configurations that fall well short of `cosine_min` on a small sample."""
    minutes: float | None = None
    clock: Callable[[], float] = time.perf_counter
    rows: list[Row] = field(default_factory=list)
    options: list[Options] = field(default_factory=list)
    best: tuple[int, Built] | None = None
    """The row index and build of the fastest configuration that meets `cosine_min` and can be saved as a profile."""
    is_over: bool = False
    was_interrupted: bool = False

    def __post_init__(self) -> None:
        self._began = self._said = self.clock()
        # The fastest tower without shortcuts, and its latency. Other towers are timed against it.
        self._runtime: tuple[Tower, float] | None = None

    def run(self, wanted: Iterable[Options], until: float = 1.0) -> None:
        """Measure `configurations` in order until the fraction `until` of the time budget has elapsed.

        The first call measures the baseline before anything else.
        """
        queue = list(wanted)
        if not self.rows:
            queue = [candidates.plain(), *(options for options in queue if options != candidates.plain())]
        began_at = self.clock()
        for completed, options in enumerate(queue):
            if self.is_over or (self.rows and self._is_late(until, (self.clock() - began_at) / max(1, completed))):
                break
            try:
                self._try(options)
            except InvalidValue as error:  # Not every runtime supports every graph.
                self.work.say(f"  skipped: {options}: {str(error)[:200]}")
            except KeyboardInterrupt:
                if not self.rows:
                    raise
                self.is_over = self.was_interrupted = True
            self._say_progress(completed + 1, len(queue), (self.clock() - began_at) / (completed + 1))

    def strongest(self) -> Options:
        """Return the fastest configuration without shortcuts that meets `cosine_min`. The baseline always qualifies."""
        kept = [
            (row.ms, number)
            for number, (row, options) in enumerate(zip(self.rows, self.options, strict=True))
            if options.is_whole and (number == 0 or row.cosine_mean >= self.cosine_min)
        ]
        return self.options[min(kept)[1]]

    def related(self) -> list[Row]:
        """Return all measurements with their speedups filled in."""
        return measure.relate(self.rows, [options.is_whole for options in self.options])

    def _try(self, options: Options) -> None:
        """Build, measure and record one configuration, unless it fails screening."""
        workload = self.work
        built = workload.build(options, self.cosine_min)
        if self.is_choosing and self.rows:
            sample = workload.measured.pixels[:GLANCED_IMAGES]
            sample_features = measure.features_of(built.tower, sample, workload.batch)
            row = measure.fidelity(Row("", 0.0), sample_features, workload.plain_measured[: len(sample)], None, None)
            if row.cosine_mean < self.cosine_min - GLANCE_MARGIN:
                workload.say(f"  {'':9}  cosine {row.cosine_mean:.4f}  {built.options}: below --min-cosine")
                return
        ms, timed = self._timed(built)
        features = measure.features_of(built.tower, workload.measured.pixels, workload.batch)
        row = Row(str(built.options), ms, megabytes=workload.megabytes(built))
        row = measure.fidelity(row, features, workload.plain_measured, workload.measured.labels, workload.classify)
        meters = measure.energy_meters() if workload.batch == 1 else []
        row = replace(row, millijoules=measure.millijoules(built.tower, timed, meters))
        is_savable = bool(built.files) or not built.options.is_fitted
        if self.with_memory and workload.batch == 1 and is_savable:
            image = any_image(workload.encoder)
            row = asyncio.run(measure.in_a_node(row, workload.spec, workload.encoder, built, image, workload.threads))
        self._keep(row, built, is_savable)

    def _keep(self, row: Row, built: Built, can_be_kept: bool) -> None:
        """Store and log a result, and update the best configuration and the timing reference."""
        self.rows.append(row)
        self.options.append(built.options)
        is_accurate = row.cosine_mean >= self.cosine_min or len(self.rows) == 1
        if built.options.is_whole and is_accurate and (self._runtime is None or row.ms < self._runtime[1]):
            self._runtime = built.tower, row.ms
        is_best = is_accurate and can_be_kept and (self.best is None or row.ms < self.rows[self.best[0]].ms)
        if is_best:
            self.best = len(self.rows) - 1, built
        speed = f"{self.rows[0].ms / row.ms:5.2f} × plain"
        mark = "  <- the fastest so far" if is_best and len(self.rows) > 1 else ""
        self.work.say(f"  {row.ms:8.2f} ms  {speed}  cosine {row.cosine_mean:.4f}  {row.name}{mark}")

    def _timed(self, built: Built) -> tuple[float, Array]:
        """Return the milliseconds per image, corrected for background load, and the images used for timing."""
        workload = self.work
        count = max(workload.batch, TIMED_IMAGES // workload.batch * workload.batch)
        timed = workload.measured.pixels[np.arange(count) % len(workload.measured.pixels)]
        towers = {"this": built.tower} | ({"known": self._runtime[0]} if self._runtime else {})
        times = measure.milliseconds(towers, timed, batch=workload.batch, seconds_max=ROW_S)
        return times["this"] * (self._runtime[1] / times["known"] if self._runtime else 1), timed

    def _is_late(self, until: float, a_trial_s: float) -> bool:
        """Return whether another trial of `trial_s` seconds would overrun the fraction `until` of the time budget."""
        return self.minutes is not None and self.clock() - self._began + a_trial_s > until * self.minutes * 60

    def _say_progress(self, tried: int, wanted: int, a_trial_s: float) -> None:
        """Log the trial count and the estimated time left, at most once per `PROGRESS_INTERVAL_S`."""
        if self.is_over or self.clock() - self._said < PROGRESS_S:
            return
        self._said = self.clock()
        left = (wanted - tried) * a_trial_s
        if self.minutes is not None:
            left = min(left, self.minutes * 60 - (self.clock() - self._began))
        if left > 0:
            estimate = f"{left / 60:.0f} minutes" if left >= 90 else f"{left:.0f} s"
            self.work.say(f"  ({tried} of {wanted} tried, about {estimate} left; Ctrl-C stops and keeps the results)")
