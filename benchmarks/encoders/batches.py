"""Measures the speedup from batching and from multiple threads.

    python -m benchmarks.encoders.batches --images cifar10_jpeg.npz [--encoder vit:FILE.safetensors]
        [--fitted N] [--timed N]

Compares plain torch, ONNX Runtime in INT8, and same-exit batching, in which confident images exit a torch batch early
and the others continue together (`towers.EarlyExitTower`). Times are wall time, so run it on an idle machine.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

import torch
from edgecache.encoder.runtimes import Runtime
from edgecache.encoder.shortcuts.build import build
from edgecache.encoder.shortcuts.exits import FidelityTarget
from edgecache.encoder.shortcuts.options import Options, Precision
from edgecache.encoder.shortcuts.shortcuts import Shortcuts
from edgecache.encoder.workbench import candidates, measure
from edgecache.encoder.workbench.workload import Workload

from benchmarks.support.report import Table

BATCHES = (1, 8)
TARGET = FidelityTarget(0.0, 0.95)


def measure_batches(work: Workload) -> Table:
    """Return the milliseconds per image of each configuration, by batch size and thread count."""
    exits = candidates.list_exit_placements(work.model.shape.depth)[-1]
    configurations = {
        "torch float32": Options(),
        "torch float32, same-exit batching": Options(shortcuts=Shortcuts(is_bridged=True), exits=exits),
        "onnx int8": Options(Runtime.ONNX, Precision.INT8),
    }
    columns = [(threads, batch) for threads in sorted({1, os.cpu_count() or 1}) for batch in BATCHES]
    rows: dict[str, list[str]] = {name: [] for name in configurations}
    thresholds: tuple[float, ...] = ()
    for threads, batch in columns:
        torch.set_num_threads(threads)
        towers = {}
        for name, options in configurations.items():
            if options.exits:  # Calibrate once, because refitting gives the same thresholds.
                options = Options(shortcuts=options.shortcuts, exits=exits, exit_sureness=thresholds)
            built = build(
                work.model, options, work.fit_set.pixels, threads=threads, batch=batch, required=TARGET,
                baseline=work.fit_baseline,
            )  # fmt: skip
            thresholds = built.options.exit_sureness or thresholds
            towers[name] = built.tower
        for name, ms in measure.time_towers(towers, work.eval_set.pixels, batch=batch).items():
            rows[name].append(f"{ms:.1f}")
        work.log(f"{threads} threads, batch {batch}: done")
    return Table(
        f"Milliseconds per image of {work.encoder.identity.name}, on the clock",
        ["", *(f"{threads} thread{'s' * (threads > 1)}, batch {batch}" for threads, batch in columns)],
        [[name, *cells] for name, cells in rows.items()],
    )


def main() -> None:
    """Read the command line, measure, and print."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.encoders.batches", description=__doc__)
    parser.add_argument("--images", type=Path, required=True)
    parser.add_argument("--encoder", default="edgecache/tiny")
    parser.add_argument("--fitted", type=int, default=100, help="images that exits are fitted on")
    parser.add_argument("--timed", type=int, default=32, help="images that are timed")
    options = parser.parse_args()
    work = Workload.prepare(
        options.encoder, options.images, count=options.fitted + options.timed, threads=1, batch=1,
        log=lambda line: print(line, file=sys.stderr, flush=True), fitted_count=options.fitted,
    )  # fmt: skip
    print(measure_batches(work).markdown())


if __name__ == "__main__":
    main()
