"""Measure the speed and fidelity of runtimes and shortcuts on photographs, for contributing/encoder-techniques.md.

Shortcuts run in torch float32, so that each row shows the effect of one technique. Times are CPU time on one thread,
alternating with the plain model. Fitting and evaluation use different photographs.
"""

from __future__ import annotations

import argparse
import sys
import time
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
from edgecache.encoder.images.image_set import ImageSet
from edgecache.encoder.images.preprocessing import preprocess_image
from edgecache.encoder.runtimes.processor import describe_arithmetic, get_processor_name
from edgecache.encoder.shortcuts.fidelity import TokenFidelity
from edgecache.encoder.shortcuts.options import Options
from edgecache.encoder.shortcuts.towers import Tower
from edgecache.encoder.workbench import candidates, measure
from edgecache.encoder.workbench.export_command import load_square_encoder
from edgecache.encoder.workbench.workload import Workload
from edgecache.protocol.errors import InvalidValue
from PIL import Image

from benchmarks.support.images import BUNDLED, PER_PHOTOGRAPH, photographs

from .technique_cases import Case, build_tower, runtime_cases, technique_cases

CROPS = 3
TIMED_IMAGES = 3
ROW_S_MAX = 25
# The first case of each of these techniques is measured by default, and every case of token merging.
TECHNIQUES = (
    *("smaller input", "token pruning, by attention", "layer skipping", "attention: linear:elu"),
    *("pruning: channels", "pruning: heads, by norm", "low-rank factors"),
)
log = partial(print, file=sys.stderr, flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.encoders.techniques", description=__doc__)
    parser.add_argument("--encoder", default="hf:facebook/dinov2-small")
    parser.add_argument("--images", type=Path, default=BUNDLED, help="a directory with at least two photographs")
    parser.add_argument(
        "--only", action="append", metavar="TEXT", help="measure every technique that matches; '' is all"
    )
    parser.add_argument("--bridged", action="store_true", help="fit bridges, which needs hundreds of images")
    parser.add_argument("--minutes", type=float, default=4, help="skip the rows that do not fit in this time")
    options = parser.parse_args()
    deadline = time.monotonic() + 60 * options.minutes - ROW_S_MAX
    work = load_workload(options.encoder, options.images)
    plain = work.build(Options(), 1.0).tower
    plain_ms = measure.time_towers({"": plain}, work.eval_set.pixels[:TIMED_IMAGES], clock=time.process_time)[""]
    print(f"`{options.encoder}` on {get_processor_name()} ({describe_arithmetic()}). Torch takes {plain_ms:.0f} ms.\n")
    print("| Configuration | Speedup | Mean token | Worst token | Below 0.99 | Pooled |\n" + "|---" * 6 + "|")
    cases = select_cases(work, options.only)
    if not options.bridged:
        cases = list(map(remove_bridge, cases))
    for case in cases:
        if time.monotonic() > deadline:
            log(f"skipped {case.name}: out of time; raise --minutes")
            continue
        if options.only:
            log(f"{case.technique}, as published: {case.published}")
        try:
            print(measure_row(case, work, plain), flush=True)
        except InvalidValue as error:
            log(f"skipped {case.name}: {error}")


def load_workload(spec: str, directory: Path) -> Workload:
    """Return a workload that evaluates on crops of every second photograph and fits on crops of the others."""
    encoder, crops = load_square_encoder(spec), photographs(directory)

    def select(first: int) -> ImageSet:
        starts = range(first, len(crops), 2 * PER_PHOTOGRAPH)
        chosen = [Image.fromarray(crops[start + index]) for index in range(CROPS) for start in starts]
        return ImageSet(np.stack([preprocess_image(crop, encoder.preprocessing) for crop in chosen]), None)

    return Workload(spec, encoder, encoder.model, select(PER_PHOTOGRAPH), select(0), threads=1, batch=1, log=log)


def select_cases(work: Workload, only: list[str] | None) -> list[Case]:
    runtimes, shortcuts = runtime_cases(candidates.find_installed_runtimes())[1:], technique_cases(Options(), work)
    if only:
        return [case for case in runtimes + shortcuts if any(text in f"{case.technique} {case.name}" for text in only)]
    first = {case.technique: case for case in reversed(shortcuts)}
    chosen = [case for case in runtimes if not case.options.precision.is_bfloat16]
    chosen += [case for case in shortcuts if case.technique == "token merging" and case.options.shortcuts.is_bridged]
    chosen += [first[technique] for technique in TECHNIQUES if technique in first]
    return chosen


def remove_bridge(case: Case) -> Case:
    """Return `case` without its bridge, unless it decides per image, which needs one."""
    if case.options.exits or case.options.small_side:
        return case
    shortcuts = replace(case.options.shortcuts, is_bridged=False)
    return replace(case, options=replace(case.options, shortcuts=shortcuts))


def measure_row(case: Case, work: Workload, plain: Tower) -> str:
    tower, pixels = build_tower(case, work), work.eval_set.pixels
    ms = measure.time_towers({"plain": plain, "this": tower}, pixels[:TIMED_IMAGES], rounds=1, clock=time.process_time)
    features = measure.compute_features(tower, pixels)
    tokens = TokenFidelity.measure(features, work.eval_baseline)
    pooled = TokenFidelity.measure(features.mean(axis=1), work.eval_baseline.mean(axis=1))
    return (
        f"| {case.name.removeprefix('torch float32, ')} | {ms['plain'] / ms['this']:.2f}× | {tokens.mean:.4f} "
        f"| {tokens.worst:.3f} | {tokens.inaccurate_share:.1%} | {pooled.mean:.4f} |"
    )


if __name__ == "__main__":
    main()
