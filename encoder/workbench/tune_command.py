"""`edgecache-encoder tune`: writes a profile for the fastest configuration that meets a fidelity target.

The search first measures each runtime without shortcuts. It then tries shortcuts on the fastest runtime, most promising
first, until time runs out. Each configuration is measured as it would be deployed, including quantization, and fidelity
is always evaluated on held-out images.
"""

from __future__ import annotations

import sys
from dataclasses import asdict
from pathlib import Path

from ...common.escaping import echo
from ...common.extras import install_command
from ...protocol.errors import InvalidValue
from ..load import load
from ..models.image_encoder import ImageEncoder
from ..models.torch_encoder import TorchEncoder
from ..runtimes import Runtime
from ..shortcuts import profile
from ..shortcuts.towers import Tower
from ..spec import PROFILE_SUFFIX
from . import candidates, measure
from .measure import Measurement
from .trials import TIMING_BUDGET_S, TrialRunner
from .workload import LogFunction, Workload

RUNTIME_SEARCH_FRACTION = 0.4
"""The fraction of the time budget available for comparing runtimes without shortcuts."""


def tune(
    spec: str,
    images: Path,
    out: Path,
    *,
    count: int,
    threads: int,
    cosine_min: float,
    ms_max: float | None,
    token_cosine_min: float | None = None,
    minutes: float | None = None,
    runtimes: list[Runtime] | None = None,
) -> tuple[Measurement, TrialRunner, dict[str, object]]:
    """Find the fastest configuration that is accurate enough and write its profile to `out`.

    `cosine_min` applies to the mean and `token_cosine_min` to the worst token. The baseline always qualifies.

    Returns its measurement, all trials and the benchmark conditions. Raises `InvalidValue` if an argument is invalid or
    the best latency exceeds `ms_max`.
    """
    if not 0 < cosine_min <= 1:
        raise InvalidValue(f"--min-cosine {cosine_min}: expected above 0, at most 1")
    if out.suffix != PROFILE_SUFFIX:
        raise InvalidValue(f"{out}: expected a file name that ends in {PROFILE_SUFFIX}")
    log: LogFunction = lambda line: echo(line, file=sys.stderr, flush=True)  # noqa: E731
    installed = candidates.find_installed_runtimes()
    for runtime in runtimes or []:
        if runtime not in installed:
            raise InvalidValue(f"runtime {runtime} is not installed: {install_command('tune,openvino')}")
    chosen = [runtime for runtime in installed if runtimes is None or runtime in runtimes]
    workload = Workload.prepare(spec, images, count=count, threads=threads, batch=1, log=log, minutes=minutes)
    trials = TrialRunner(workload, cosine_min, token_cosine_min=token_cosine_min, with_screening=True, minutes=minutes)
    log(f"comparing runtimes without shortcuts: {', '.join(chosen)}")
    trials.run(candidates.list_runtime_options(chosen), until=RUNTIME_SEARCH_FRACTION)
    if not trials.is_over:
        best = trials.find_fastest_runtime()
        log(f"fastest runtime: {best}; trying shortcuts on it, most promising first")
        shortcuts = candidates.list_shortcuts(workload.model.shape, workload.redundant_blocks)
        shortcuts = [options for options in shortcuts if not candidates.ruins_model(options)]
        if best.runtime is Runtime.TORCH:  # A torch profile cannot store fitted weights.
            shortcuts = [options for options in shortcuts if not options.needs_fitting]
        trials.run(candidates.with_runtime(options, best.runtime, best.precision) for options in shortcuts)
    assert trials.best is not None  # The baseline always qualifies.
    index, built = trials.best
    rows = trials.get_results()
    row = rows[index]
    if ms_max is not None and row.ms > ms_max:
        raise InvalidValue(
            f"the best latency at cosine {cosine_min} is {row.ms:.1f} ms, above --max-ms {ms_max:g}: {row.name}"
        )
    measured = {
        name: value for name, value in asdict(row).items() if value is not None
    } | workload.describe_conditions()
    profile.write(
        out,
        measure.make_profile(spec, workload.encoder, built, measured),
        built.files,
        is_lossless=trials.is_best_lossless,
    )
    if not trials.was_interrupted:
        _compare_with_untuned(workload, built.tower)
    return row, trials, workload.describe_conditions()


def _compare_with_untuned(workload: Workload, tuned: Tower) -> None:
    """Log how `tuned` compares with the native runtime, if a node would use that rather than the trials' baseline."""
    untuned = load(workload.spec, workload.threads)
    if isinstance(untuned, TorchEncoder) or not isinstance(untuned, ImageEncoder):
        return
    towers: dict[str, Tower] = {"tuned": tuned, "untuned": lambda pixels: untuned.run_tower(pixels[0])}
    ms = measure.time_towers(towers, workload.eval_set.pixels[:4], seconds_max=TIMING_BUDGET_S)
    speedup = ms["untuned"] / ms["tuned"]
    advice = "" if speedup > 1 else "; use that instead"
    workload.log(
        f"the profile runs at {speedup:.2f} × the speed of --encoder {workload.spec} ({untuned.runtime}){advice}"
    )
