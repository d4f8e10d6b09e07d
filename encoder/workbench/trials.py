"""Builds and measures encoder configurations within a time budget, logging each result as it arrives."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace

import numpy as np

from ...protocol.errors import InvalidValue
from ..runtimes import Array
from ..shortcuts.build import BuildResult
from ..shortcuts.fidelity import LOSSLESS_COSINE, default_token_cosine
from ..shortcuts.options import Options
from ..shortcuts.towers import Tower
from . import candidates, measure
from .measure import Measurement
from .workload import Workload, make_noise_image

TIMED_IMAGES = 24
TIMING_BUDGET_S = 4.0
"""No timing round starts after this long, so a large model is timed once and a small model three times."""
PROGRESS_INTERVAL_S = 20.0
"""The interval between log lines that estimate the remaining time."""
SCREENING_IMAGES = 16
"""The number of images used to screen a configuration before its full evaluation."""
SCREENING_MARGIN = 0.02
"""How far below the required cosine similarity a configuration may score on that small sample and still pass."""


@dataclass
class TrialRunner:
    """Runs trials and collects their results, baseline first. Ctrl-C stops the run and keeps the results so far."""

    workload: Workload
    cosine_min: float
    token_cosine_min: float | None = field(default=None, kw_only=True)
    """The minimum for the worst token. None derives it from `cosine_min`, which applies to the mean."""
    with_memory: bool = False
    with_screening: bool = False
    """Whether to discard configurations that are clearly inaccurate on a small sample."""
    minutes: float | None = None
    clock: Callable[[], float] = time.perf_counter
    rows: list[Measurement] = field(default_factory=list)
    options: list[Options] = field(default_factory=list)
    best: tuple[int, BuildResult] | None = None
    """The row index and build of the fastest configuration that is accurate enough and can be saved as a profile."""
    is_over: bool = False
    was_interrupted: bool = False

    def __post_init__(self) -> None:
        self._started_at = self._logged_at = self.clock()
        # The fastest tower without shortcuts, and its latency. Other towers are timed against it.
        self._reference: tuple[Tower, float] | None = None

    def run(self, configurations: Iterable[Options], until: float = 1.0) -> None:
        """Measure `configurations` in order until the fraction `until` of the time budget has elapsed.

        The first call measures the baseline before anything else. Configurations that cannot be built are skipped.
        """
        queue = list(configurations)
        if not self.rows:
            queue = [candidates.get_baseline(), *(options for options in queue if options != candidates.get_baseline())]
        began_at = self.clock()
        for completed, options in enumerate(queue):
            if self.is_over or (
                self.rows and self._would_overrun(until, (self.clock() - began_at) / max(1, completed))
            ):
                break
            try:
                self._run_trial(options)
            except InvalidValue as error:  # Not every runtime supports every graph.
                self.workload.log(f"  skipped: {options}: {str(error)[:200]}")
            except KeyboardInterrupt:
                if not self.rows:
                    raise
                self.is_over = self.was_interrupted = True
            self._log_progress(completed + 1, len(queue), (self.clock() - began_at) / (completed + 1))

    def find_fastest_runtime(self) -> Options:
        """Return the fastest configuration without shortcuts that is accurate enough. The baseline always qualifies."""
        kept = [
            (row.ms, number)
            for number, (row, options) in enumerate(zip(self.rows, self.options, strict=True))
            if options.is_full_model and (number == 0 or self._is_accurate(row))
        ]
        return self.options[min(kept)[1]]

    def get_results(self) -> list[Measurement]:
        """Return all measurements with their speedups filled in."""
        return measure.add_speedups(self.rows, [options.is_full_model for options in self.options])

    @property
    def is_best_lossless(self) -> bool:
        """Whether the best configuration may share the baseline's identity."""
        assert self.best is not None
        index, built = self.best
        return index == 0 or (built.options.is_exact and self.rows[index].cosine_token_min >= LOSSLESS_COSINE)

    def _is_accurate(self, row: Measurement, margin: float = 0.0) -> bool:
        """Judge the mean and the worst token. `margin` relaxes only the mean: more images cannot raise a minimum."""
        token_min = default_token_cosine(self.cosine_min) if self.token_cosine_min is None else self.token_cosine_min
        return row.cosine_mean >= self.cosine_min - margin and row.cosine_token_min >= token_min

    def _run_trial(self, options: Options) -> None:
        """Build, measure and record one configuration, unless it fails screening."""
        workload = self.workload
        built = workload.build(options, self.cosine_min)
        if self.with_screening and self.rows:
            sample = workload.eval_set.pixels[:SCREENING_IMAGES]
            sample_features = measure.compute_features(built.tower, sample, workload.batch)
            row = measure.add_fidelity(
                Measurement("", 0.0), sample_features, workload.eval_baseline[: len(sample)], None, None
            )
            if not self._is_accurate(row, SCREENING_MARGIN):
                workload.log(f"  {'':9}  {row.describe_fidelity()}  {built.options}: not accurate enough")
                return
        ms, timed = self._measure_latency(built)
        features = measure.compute_features(built.tower, workload.eval_set.pixels, workload.batch)
        row = Measurement(str(built.options), ms, megabytes=workload.compute_megabytes(built))
        row = measure.add_fidelity(row, features, workload.eval_baseline, workload.eval_set.labels, workload.classify)
        meters = measure.find_energy_meters() if workload.batch == 1 else []
        row = replace(row, millijoules=measure.measure_energy(built.tower, timed, meters))
        is_savable = bool(built.files) or not built.options.needs_fitting
        if self.with_memory and workload.batch == 1 and is_savable:
            image = make_noise_image(workload.encoder)
            row = asyncio.run(
                measure.measure_in_worker(row, workload.spec, workload.encoder, built, image, workload.threads)
            )
        self._record(row, built, is_savable)

    def _record(self, row: Measurement, built: BuildResult, is_savable: bool) -> None:
        """Store and log a result, and update the best configuration and the timing reference."""
        self.rows.append(row)
        self.options.append(built.options)
        is_accurate = self._is_accurate(row) or len(self.rows) == 1
        if built.options.is_full_model and is_accurate and (self._reference is None or row.ms < self._reference[1]):
            self._reference = built.tower, row.ms
        is_best = is_accurate and is_savable and (self.best is None or row.ms < self.rows[self.best[0]].ms)
        if is_best:
            self.best = len(self.rows) - 1, built
        speed = f"{self.rows[0].ms / row.ms:5.2f} × plain"
        mark = "  <- the fastest so far" if is_best and len(self.rows) > 1 else ""
        self.workload.log(f"  {row.ms:8.2f} ms  {speed}  {row.describe_fidelity()}  {row.name}{mark}")

    def _measure_latency(self, built: BuildResult) -> tuple[float, Array]:
        """Return the milliseconds per image, corrected for background load, and the images used for timing."""
        workload = self.workload
        count = max(workload.batch, TIMED_IMAGES // workload.batch * workload.batch)
        timed = workload.eval_set.pixels[np.arange(count) % len(workload.eval_set.pixels)]
        towers = {"this": built.tower} | ({"known": self._reference[0]} if self._reference else {})
        times = measure.time_towers(towers, timed, batch=workload.batch, seconds_max=TIMING_BUDGET_S)
        return times["this"] * (self._reference[1] / times["known"] if self._reference else 1), timed

    def _would_overrun(self, until: float, trial_s: float) -> bool:
        """Return whether another trial of `trial_s` seconds would overrun the fraction `until` of the time budget."""
        return self.minutes is not None and self.clock() - self._started_at + trial_s > until * self.minutes * 60

    def _log_progress(self, completed: int, total: int, trial_s: float) -> None:
        """Log the trial count and the estimated time left, at most once per `PROGRESS_INTERVAL_S`."""
        if self.is_over or self.clock() - self._logged_at < PROGRESS_INTERVAL_S:
            return
        self._logged_at = self.clock()
        left = (total - completed) * trial_s
        if self.minutes is not None:
            left = min(left, self.minutes * 60 - (self.clock() - self._started_at))
        if left > 0:
            estimate = f"{left / 60:.0f} minutes" if left >= 90 else f"{left:.0f} s"
            self.workload.log(
                f"  ({completed} of {total} tried, about {estimate} left; Ctrl-C stops and keeps the results)"
            )
