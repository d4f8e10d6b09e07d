"""`edgecache-encoder library build`: precomputes features and uploads them to an object store."""

from __future__ import annotations

import argparse
import asyncio
import json
import logging
import signal
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING

from ...common.escaping import echo, escape_controls
from ...common.objectstore.factory import open_object_store
from ...common.progress import ProgressBar
from ...common.tasks import start_call
from ...protocol.errors import EdgeCacheError
from ..spec import Spec
from .library import BuildStats, LibraryBuilder
from .library_dask import DaskWorkers
from .library_inputs import ImageFile, find_images
from .library_workers import LocalWorkers, Workers

if TYPE_CHECKING:
    from ...common.objectstore.base import ObjectStore

# The build reports these failures itself. Dask would add tracebacks, and a worker would claim to be giving up.
_SILENCED_LOGGERS = ("distributed", "distributed.client", "tornado.application", "edgecache.encoder.worker")


def run(options: argparse.Namespace) -> None:
    """Build the library and print a summary.

    Raises:
        InvalidValue: If an argument is invalid.
        ObjectStoreError: If the object store fails.
        EdgeCacheError: If any image could not be encoded.
        KeyboardInterrupt, SystemExit: After Ctrl-C and SIGTERM respectively, once the finished work is uploaded.
    """
    Spec.parse(options.encoder).check_device(options.device)
    workers: Workers
    if options.dask is None:
        workers = LocalWorkers(options.encoder, options.device, options.processes)
    else:
        workers = DaskWorkers(options.encoder, options.device, options.dask)
    images = find_images(options.images)
    objects = open_object_store(options.to, create=True)
    with _silence_loggers(), ProgressBar(total=len(images), unit="image", quiet=options.quiet, leave=True) as bar:
        stats = asyncio.run(_build_until_signal(objects, workers, images, bar))
    if stats is signal.SIGINT:
        raise KeyboardInterrupt
    if isinstance(stats, signal.Signals):
        echo("edgecache-encoder: terminated", file=sys.stderr)
        raise SystemExit(128 + stats)
    echo(json.dumps(asdict(stats)) if options.json else format_summary(stats))
    if stats.failed:
        raise EdgeCacheError(f"{stats.failed} of {stats.images} images could not be encoded")


def format_summary(stats: BuildStats) -> str:
    """Return a one-line summary of a library build."""
    return (
        f"{stats.images} images: {stats.encoded} encoded, {stats.there} already stored, {stats.failed} failed; "
        f"{stats.packs} packs, {stats.nbytes / 1e6:.1f} MB uploaded for {stats.encoder}"
    )


def show_progress(bar: ProgressBar, stats: BuildStats) -> None:
    """Advance `bar` to the number of images that were encoded, were already stored, or failed."""
    bar.update(stats.encoded + stats.there + stats.failed, f"{stats.encoded} encoded")


def _show_failure(bar: ProgressBar, line: str) -> None:
    with bar.suspend():
        echo(escape_controls(line), file=sys.stderr)


async def _build_until_signal(
    objects: ObjectStore, workers: Workers, images: Sequence[ImageFile], bar: ProgressBar
) -> BuildStats | signal.Signals:
    """Return the counters of the build, or the signal that has ended it."""
    builder = LibraryBuilder(objects, workers, partial(show_progress, bar), partial(_show_failure, bar))
    build = start_call(builder.build(images))
    received: list[signal.Signals] = []

    def stop(number: signal.Signals) -> None:
        # A second Ctrl-C abandons the last upload. A second SIGTERM does not, because `timeout` always sends two.
        if not received or number is signal.SIGINT:
            build.cancel()
        received.append(number)

    for number in (signal.SIGINT, signal.SIGTERM):
        is_ignored = signal.getsignal(number) is signal.SIG_IGN  # As Ctrl-C is in a script's background jobs.
        if not is_ignored and threading.current_thread() is threading.main_thread():
            asyncio.get_running_loop().add_signal_handler(number, stop, number)
    await asyncio.wait([build])
    if not build.cancelled():
        return build.result()
    if not received:
        raise EdgeCacheError("a worker has canceled its task")
    return received[0]


@contextmanager
def _silence_loggers() -> Iterator[None]:
    levels = {logger: logger.level for logger in map(logging.getLogger, _SILENCED_LOGGERS)}
    for logger in levels:
        logger.setLevel(logging.CRITICAL + 1)
    try:
        yield
    finally:
        for logger, level in levels.items():
            logger.setLevel(level)
