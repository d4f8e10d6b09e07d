"""`edgecache-encoder bench`: measures the speed and fidelity of each runtime and shortcut on this device."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from ...common.escaping import echo
from ..models.torch_encoder import TorchEncoder
from . import candidates
from .trials import TrialRunner
from .workload import LogFunction, Workload


def bench(
    spec: str,
    images: Path,
    *,
    count: int,
    threads: int,
    batch: int,
    cosine_min: float,
    with_memory: bool,
    token_cosine_min: float | None = None,
    minutes: float | None = None,
    encoder: TorchEncoder | None = None,
) -> tuple[TrialRunner, dict[str, Any]]:
    """Measure all applicable configurations, most promising first. Return the trials and the benchmark conditions."""
    log: LogFunction = lambda line: echo(line, file=sys.stderr, flush=True)  # noqa: E731
    workload = Workload.prepare(
        spec, images, count=count, threads=threads, batch=batch, log=log, minutes=minutes, encoder=encoder
    )
    trials = TrialRunner(
        workload, cosine_min, token_cosine_min=token_cosine_min, with_memory=with_memory, minutes=minutes
    )
    installed = candidates.find_installed_runtimes()
    log(f"comparing runtimes without shortcuts: {', '.join(installed)}")
    trials.run(candidates.list_runtime_options(installed))
    if not trials.is_over:
        best = trials.find_fastest_runtime()
        log(f"fastest runtime: {best}; trying shortcuts on it, most promising first")
        shortcuts = candidates.list_shortcuts(workload.model.shape, workload.redundant_blocks)
        if batch > 1:  # Early exits and routing help only at a batch size of 1.
            shortcuts = [options for options in shortcuts if not options.exits and not options.small_side]
        trials.run(candidates.with_runtime(options, best.runtime, best.precision) for options in shortcuts)
    return trials, workload.describe_conditions()
