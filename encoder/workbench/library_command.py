"""`edgecache-encoder library build`: a feature library from the command line."""

from __future__ import annotations

import argparse
import asyncio
import importlib
import json
import multiprocessing
import os
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from typing import Any

from ...common.objectstore.opening import open_objects
from ...common.progress import ProgressBar
from ...protocol.errors import EdgeCacheError, InvalidValue
from ..spec import Spec
from .library import Built, Library, Workers, images_in

DASK_TIMEOUT_S = 10


def run(options: argparse.Namespace) -> None:
    """Build the library, and print a summary. InvalidValue, ObjectStoreError; EdgeCacheError if an image has failed."""
    Spec.parse(options.encoder)
    images = images_in(options.images)
    objects = open_objects(options.to, may_make=True)
    with (
        _dask(options.dask) if options.dask is not None else _processes(options.processes) as workers,
        ProgressBar(total=len(images), unit="image", quiet=options.quiet, leave=True) as bar,
    ):
        library = Library(options.encoder, objects, workers, partial(show_progress, bar))
        built = asyncio.run(library.build(images))
    print(json.dumps(asdict(built)) if options.json else summary(built))
    for failure in built.failures:
        print(failure, file=sys.stderr)
    if built.failed:
        raise EdgeCacheError(f"{built.failed} of {built.images} images could not be encoded")


def summary(built: Built) -> str:
    """One line that says what the run did."""
    return (
        f"{built.images} images: {built.encoded} encoded, {built.there} there already, {built.failed} failed; "
        f"{built.packs} packs, {built.nbytes / 1e6:.1f} MB uploaded"
    )


def show_progress(bar: ProgressBar, stats: Built) -> None:
    """Advance `bar` to the number of images that were encoded, were already stored, or failed."""
    bar.update(stats.encoded + stats.there + stats.failed, f"{stats.encoded} encoded")


@contextmanager
def _processes(count: int | None) -> Iterator[Workers]:
    count = count or len(os.sched_getaffinity(0))
    # One thread each: two processes of one thread encode more than one of two. Read when a process loads its encoder.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    context = multiprocessing.get_context("spawn")
    # Ctrl-C at the terminal reaches all processes. Only this one acts on it: it uploads what they made, and ends them.
    executor = ProcessPoolExecutor(
        count, mp_context=context, initializer=signal.signal, initargs=(signal.SIGINT, signal.SIG_IGN)
    )
    try:
        yield Workers(executor, 2 * count)
    finally:
        executor.shutdown(wait=False, cancel_futures=True)


@contextmanager
def _dask(address: str) -> Iterator[Workers]:
    try:
        distributed: Any = importlib.import_module("distributed")
    except ModuleNotFoundError:
        raise InvalidValue("--dask: distributed is not installed: pip install 'edgecache[dask]'") from None
    try:
        client = distributed.Client(address, timeout=DASK_TIMEOUT_S)
    except (OSError, ValueError, TimeoutError) as error:
        raise InvalidValue(f"--dask {address}: no scheduler answers: {error}") from None
    try:
        threads = sum(client.nthreads().values())
        if not threads:
            raise InvalidValue(f"--dask {address}: the scheduler has no workers")
        yield Workers(client.get_executor(pure=False), 2 * threads)
    finally:
        client.close()
