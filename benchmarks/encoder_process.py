"""Measures an encoder worker's memory, time to first features, and latency next to a busy process.

    python -m benchmarks.encoder_process      # two minutes

The model is a ViT-S/16 at 224 × 224 with random weights, which do not affect the results. It runs in INT8 on ONNX
Runtime and in float32 on torch. The busy process spins on one core.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from edgecache.encoder.workbench import measure
from edgecache.encoder.workbench.export_command import export
from edgecache.encoder.workbench.shapes import vit_s16
from edgecache.encoder.workbench.workload import make_noise_image
from edgecache.encoder.worker.worker import EncoderWorker

from .report import Table

SPEC = "module:edgecache.encoder.workbench.shapes:vit_s16"
TIMES = 20
STARTS = 3


async def _measure_start(spec: str, image: bytes, threads: int) -> tuple[float, float, float]:
    """Return the wall time and CPU time to the first features, and the peak megabytes after five more images."""
    started = time.perf_counter()
    worker = EncoderWorker(spec, threads=threads)
    try:
        await worker.encode(image)
        first_s, cpu_s = time.perf_counter() - started, _cpu_s(worker.process_id)
        for _ in range(5):
            await worker.encode(image)
        return first_s, cpu_s, measure.read_peak_megabytes(worker.process_id) or 0.0
    finally:
        await worker.close()


def _cpu_s(process: int | None) -> float:
    """Return a process's CPU time in seconds, including its startup."""
    fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")  # user and system, proc(5)


async def _latency_ms(spec: str, image: bytes, threads: int, *, is_busy: bool) -> float:
    """Return the median latency per image, with or without a busy neighbor."""
    worker = EncoderWorker(spec, threads=threads)
    neighbor = None
    try:
        await worker.encode(image)
        if is_busy:
            neighbor = await asyncio.create_subprocess_exec(sys.executable, "-c", "while True: pass")
        times = []
        for _ in range(TIMES):
            started = time.perf_counter()
            await worker.encode(image)
            times.append(1000 * (time.perf_counter() - started))
        return median(times)
    finally:
        if neighbor is not None:
            neighbor.kill()
            await neighbor.wait()
        await worker.close()


async def measure_workers() -> Table:
    """Return a table with one row per worker configuration."""
    image = make_noise_image(vit_s16())
    rows = []
    with tempfile.TemporaryDirectory() as directory:
        file = Path(directory) / "vit-s.onnx"
        export(SPEC, file, "int8", None)
        for name, spec, threads in (
            ("ONNX Runtime, INT8", f"onnx:{file}", 1),
            ("ONNX Runtime, INT8", f"onnx:{file}", 2),
            ("torch, float32", SPEC, 1),
        ):
            starts = [await _measure_start(spec, image, threads) for _ in range(STARTS)]
            idle = await _latency_ms(spec, image, threads, is_busy=False)
            busy = await _latency_ms(spec, image, threads, is_busy=True)
            rows.append(
                [
                    name,
                    f"{threads}",
                    f"{max(megabytes for _, _, megabytes in starts):.0f}",
                    f"{min(first_s for first_s, _, _ in starts):.2f}",
                    f"{min(cpu_s for _, cpu_s, _ in starts):.2f}",
                    f"{idle:.0f}",
                    f"{busy:.0f}",
                    f"{busy / idle:.2f}",
                ]
            )
    return Table(
        f"A worker with a ViT-S/16, load {os.getloadavg()[0]:.1f} of {os.cpu_count()} cores when it ended",
        [
            "process",
            "threads",
            "MB at most",
            "s to the first features",
            "of those computed",
            "ms",
            "ms beside a busy core",
            "×",
        ],
        rows,
    )


if __name__ == "__main__":
    argparse.ArgumentParser(prog="python -m benchmarks.encoder_process", description=__doc__).parse_args()
    print(asyncio.run(measure_workers()).markdown())
