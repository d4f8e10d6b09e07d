"""Measures an encoder worker's memory during and after a burst of large photographs, and the time that they take.

    python -m benchmarks.encoders.worker_memory [--threads N] [--count N] [--only TEXT] [--without-video]

Each format gets a new worker with pooled `dinov2-small`. The files are generated once and kept.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import os
import tempfile
import time
from pathlib import Path

import pillow_heif
import psutil
from edgecache.encoder.worker.worker import EncoderWorker
from PIL import Image

from benchmarks.jobs.indexing import SPEC
from benchmarks.support.indexing_inputs import KEPT, KINDS, SIZE, read_originals
from benchmarks.support.report import Table, processor

IDLE_S = 5
TILED = {"quality": 50, "tile_size": 512, "enc_params": {"preset": "ultrafast"}}  # iPhones write such tiles.
FILES = {
    "12-megapixel JPEG": (SIZE, "JPEG", {"quality": 92}),
    "24-megapixel progressive JPEG": ((5712, 4284), "JPEG", {"quality": 92, "progressive": True}),
    "12-megapixel PNG": (SIZE, "PNG", {"compress_level": 1}),
    "24-megapixel HEIC": ((5712, 4284), "HEIF", {"enc_params": {"preset": "ultrafast"}}),
    "12-megapixel tiled HEIC": (SIZE, "HEIF", TILED),
    "24-megapixel tiled HEIC": ((5712, 4284), "HEIF", TILED),
    "48-megapixel tiled HEIC": ((8064, 6048), "HEIF", TILED),
}


def read_photograph(name: str) -> bytes:
    if not (path := KEPT / name).exists():
        size, format, options = FILES[name]
        pillow_heif.register_heif_opener()
        KEPT.mkdir(exist_ok=True)
        Image.open(io.BytesIO(read_originals(KINDS[0])[0])).resize(size).save(path, format, **options)
    return path.read_bytes()


async def measure(photograph: bytes, threads: int, count: int) -> list[str]:
    """Return the resident MiB before, during and after the burst, and the wall and CPU time of each image."""
    worker = EncoderWorker(SPEC, threads=threads)
    try:
        Image.new("RGB", (224, 224)).save(small := io.BytesIO(), "PNG")
        await worker.encode(small.getvalue())
        process = psutil.Process(worker.process_id)
        resident = [process.memory_info().rss]

        async def encode_share() -> None:
            for _ in range(count):
                await worker.encode(photograph)

        started, cpu_s = time.perf_counter(), sum(process.cpu_times()[:2])
        burst = asyncio.gather(*(encode_share() for _ in range(threads)))
        while not burst.done():
            await asyncio.wait([burst], timeout=0.01)
            resident.append(process.memory_info().rss)
        await burst
        times_s = time.perf_counter() - started, sum(process.cpu_times()[:2]) - cpu_s
        await asyncio.sleep(IDLE_S)
        sizes = resident[0], max(resident), process.memory_info().rss
    finally:
        await worker.close()
    return [f"{each / 2**20:.0f}" for each in sizes] + [f"{1000 * each / count / threads:.0f}" for each in times_s]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--threads", type=int, default=4)
    parser.add_argument("--count", type=int, default=4, help="images per thread")
    parser.add_argument("--only", default="", help="measure the files whose names contain this text")
    parser.add_argument("--without-video", action="store_true", help="hide PyAV from the worker")
    arguments = parser.parse_args()
    rows = []
    with tempfile.TemporaryDirectory() as modules:
        if arguments.without_video:
            Path(modules, "av.py").write_text("raise ImportError")
            os.environ["PYTHONPATH"] = modules
        for name in FILES:
            if arguments.only in name:
                rows.append([name, *asyncio.run(measure(read_photograph(name), arguments.threads, arguments.count))])
    headings = "Photographs", "MiB before", "Peak MiB", "Idle MiB", "ms each", "CPU ms each"
    print(Table(f"A worker with {arguments.threads} threads, on {processor()}", headings, rows).markdown())


if __name__ == "__main__":
    main()
