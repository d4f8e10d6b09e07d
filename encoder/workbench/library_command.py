"""`edgecache-encoder library build`: precomputes features and uploads them to an object store."""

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

from ...common import system
from ...common.escaping import echo, escape_controls
from ...common.extras import install_command
from ...common.objectstore.factory import open_object_store
from ...common.objectstore.pack import LIBRARY_FEATURES_MAX
from ...common.progress import ProgressBar
from ...protocol.errors import EdgeCacheError, InvalidValue
from ..spec import Spec
from .library import BuildStats, LibraryBuilder, WorkerPool, find_images

DASK_TIMEOUT_S = 10


def run(options: argparse.Namespace) -> None:
    """Build the library and print a summary.

    Raises:
        InvalidValue: If an argument is invalid.
        ObjectStoreError: If the object store fails.
        EdgeCacheError: If any image could not be encoded.
    """
    Spec.parse(options.encoder)
    images = find_images(options.images)
    objects = open_object_store(options.to, create=True)
    with (
        _open_dask_pool(options.dask) if options.dask is not None else _open_process_pool(options.processes) as workers,
        ProgressBar(total=len(images), unit="image", quiet=options.quiet, leave=True) as bar,
    ):
        library = LibraryBuilder(options.encoder, objects, workers, partial(show_progress, bar))
        stats = asyncio.run(library.build(images))
    echo(json.dumps(asdict(stats)) if options.json else format_summary(stats))
    for failure in stats.failures:
        echo(escape_controls(failure), file=sys.stderr)
    if (total := stats.encoded + stats.there) > LIBRARY_FEATURES_MAX:
        echo(
            f"The library has {total:,} features, but a node loads only {LIBRARY_FEATURES_MAX:,}. "
            "Split it by site, with a --to prefix for each.",
            file=sys.stderr,
        )
    if stats.failed:
        raise EdgeCacheError(f"{stats.failed} of {stats.images} images could not be encoded")


def format_summary(stats: BuildStats) -> str:
    """Return a one-line summary of a library build."""
    return (
        f"{stats.images} images: {stats.encoded} encoded, {stats.there} already stored, {stats.failed} failed; "
        f"{stats.packs} packs, {stats.nbytes / 1e6:.1f} MB uploaded"
    )


def show_progress(bar: ProgressBar, stats: BuildStats) -> None:
    """Advance `bar` to the number of images that were encoded, were already stored, or failed."""
    bar.update(stats.encoded + stats.there + stats.failed, f"{stats.encoded} encoded")


@contextmanager
def _open_process_pool(count: int | None) -> Iterator[WorkerPool]:
    """Yield a pool of `count` local worker processes, by default one per core."""
    count = count or system.cpu_count()
    # Two single-threaded processes have higher throughput than one with two threads. Workers read this variable when
    # they load the encoder.
    os.environ.setdefault("OMP_NUM_THREADS", "1")
    context = multiprocessing.get_context("spawn")
    # Workers ignore Ctrl-C so that the parent can upload their finished work before stopping them.
    executor = ProcessPoolExecutor(
        count, mp_context=context, initializer=signal.signal, initargs=(signal.SIGINT, signal.SIG_IGN)
    )
    try:
        yield WorkerPool(executor, 2 * count)
    finally:
        executor.shutdown(wait=False, cancel_futures=True)


@contextmanager
def _open_dask_pool(address: str) -> Iterator[WorkerPool]:
    """Yield a pool backed by the Dask scheduler at `address`. Raises `InvalidValue` if no workers are available."""
    try:
        distributed: Any = importlib.import_module("distributed")
    except ModuleNotFoundError:
        raise InvalidValue(f"--dask: distributed is not installed: {install_command('dask')}") from None
    try:
        client = distributed.Client(address, timeout=DASK_TIMEOUT_S)
    except (OSError, ValueError, TimeoutError) as error:
        raise InvalidValue(f"--dask {address}: cannot connect to the scheduler: {error}") from None
    try:
        threads = sum(client.nthreads().values())
        if not threads:
            raise InvalidValue(f"--dask {address}: the scheduler has no workers")
        yield WorkerPool(client.get_executor(pure=False), 2 * threads)
    finally:
        client.close()
