"""`edgecache-encoder bench` for any encoder: times a miss in a node's own worker process.

torch, OpenBLAS and a custom encoder's libraries read their thread settings on import, so only a new process runs them
as a node does.
"""

from __future__ import annotations

import logging
import time
from itertools import islice
from pathlib import Path
from statistics import median

from ...protocol.errors import ImageError, InvalidValue
from ..devices import CPU
from ..runtimes import Array
from ..worker.worker import EncoderWorker
from . import timing
from .time_limit import DEFAULT_DURATION_S, is_time_up

_WARMUP_IMAGES = 3  # Their features also give the size of an entry.


async def bench_worker(spec: str, images: Path | None, *, count: int, threads: int, duration_s: float) -> timing.Times:
    """Encode up to `count` images, one at a time.

    Raises:
        InvalidValue: If the encoder accepts none of the images.
        EncoderUnavailable: If it fails to load or crashes.
    """
    files = list(islice(timing.open_images(images, count), timing.FILES_MAX))
    if not files:
        raise InvalidValue(f"no readable images in {images}")
    worker = EncoderWorker(spec, threads=threads, should_restart=False)
    worker_log = logging.getLogger(EncoderWorker.__module__)
    silencer = logging.NullHandler()  # The worker also logs the failure that it raises, which would print it twice.
    worker_log.addHandler(silencer)
    try:
        description = await worker.load()
        samples = await _warm_up(worker, files, images)
        model = timing.choose_simulated_model(spec, description.identity, list(samples.values()))
        times_ms = []
        # The accepted files go first, so that even the shortest run times one.
        for file in timing.repeat_files(list(dict.fromkeys([*samples, *files])), count, duration_s):
            started = time.perf_counter()
            try:
                await worker.encode(file)
            except ImageError:
                continue
            times_ms.append(1000 * (time.perf_counter() - started))
        status = worker.status
    finally:
        await worker.close()
        worker_log.removeHandler(silencer)
    device = timing.describe_cpu()
    if status["device"] not in ("", CPU):
        device = f"{status['device']} and {device}"
    return timing.Times(
        encoder=spec,
        runtime=status["runtime"] or "custom",
        device=device,
        threads=threads,
        images=len(times_ms),
        encode_ms=median(times_ms),
        model=model,
    )


async def _warm_up(worker: EncoderWorker, files: list[bytes], images: Path | None) -> dict[bytes, Array]:
    """Return the features of the first few files that the encoder accepts. Raises `InvalidValue` if it accepts none."""
    samples = {}
    refusal = ""
    started = time.perf_counter()
    for file in files:
        try:
            samples[file] = await worker.encode(file)
        except ImageError as error:
            refusal = str(error)
        if len(samples) == _WARMUP_IMAGES or is_time_up(started, DEFAULT_DURATION_S, len(samples)):
            break
    if samples:
        return samples
    if images is None:
        raise InvalidValue(f"the encoder refuses synthetic JPEGs ({refusal}): pass your own images with --images")
    raise InvalidValue(f"no readable images in {images}: {refusal}")
