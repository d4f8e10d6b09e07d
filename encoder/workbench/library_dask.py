"""Runs a library build on a Dask cluster, with one model process per Dask worker.

The tasks are coroutines, which Dask runs on the worker's own event loop. That thread lives as long as the worker,
unlike those of its pool, and a model process ends with the thread that started it. `EncoderWorker` does not use
`multiprocessing`, so it also works in the daemonic processes that nannies start.
"""

from __future__ import annotations

import asyncio
import importlib
import uuid
import warnings
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, TypeVar

from ...common.extras import install_command
from ...common.tasks import spawn
from ...compat import aio
from ...protocol.errors import EdgeCacheError, InvalidValue
from .library_encoder import Entry, EntryEncoder, check_identity
from .library_inputs import Failure, Hashed, ImageFile, ImageReader

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity

DASK_TIMEOUT_S = 10
# A killed driver cannot close its models, so a worker does after this long without a task. Another task reloads it.
IDLE_S = 300.0

_KILLED = Failure("several Dask workers died while they had this file, possibly out of memory")

_T = TypeVar("_T")


class _WorkersKilled(EdgeCacheError):
    """Dask has given up on a task, because several workers died while running it."""


@dataclass(frozen=True)
class _Job:
    """The argument of a task. Dask would search plain lists and tuples for the keys of other tasks."""

    build: str
    spec: str
    device: str
    files: Sequence[Any] = field(default=(), repr=False)
    identity: EncoderIdentity | None = None


class DaskWorkers:
    """The workers of the scheduler at `address`. They read URLs themselves, and receive the driver's own files."""

    def __init__(self, spec: str, device: str, address: str) -> None:
        try:
            self._distributed: Any = importlib.import_module("distributed")
        except ModuleNotFoundError:
            raise InvalidValue(f"--dask: distributed is not installed: {install_command('dask')}") from None
        self.concurrency = 0
        self._address = address
        self._job = _Job(uuid.uuid4().hex, spec, device)
        self._reader = ImageReader()
        self._client: Any = None

    async def start(self) -> EncoderIdentity:
        try:
            self._client = await self._distributed.Client(
                self._address, timeout=DASK_TIMEOUT_S, asynchronous=True, set_as_default=False
            )
            threads = await self._client.nthreads()
        except Exception as error:
            raise InvalidValue(f"--dask {self._address}: cannot connect to the scheduler: {error}") from None
        if not threads:
            raise InvalidValue(f"--dask {self._address}: the scheduler has no workers")
        self.concurrency = 2 * sum(threads.values())
        # If only one were asked, an outdated worker could make the build report that everything is stored.
        identities = await asyncio.gather(
            *(self._submit(_identify, self._job, workers=[worker], allow_other_workers=True) for worker in threads)
        )
        for identity in identities:
            check_identity(identities[0], identity)
        return identities[0]

    async def hash(self, files: Sequence[ImageFile]) -> Sequence[Hashed | Failure]:
        own = [file for file in files if not file.root]
        hashes = dict(zip(own, await asyncio.gather(*map(self._reader.hash, own)), strict=True))
        if shared := [file for file in files if file.root]:
            hashes.update(zip(shared, await self._run_batch(_hash, replace(self._job, files=shared)), strict=True))
        return [hashes[file] for file in files]

    async def encode(self, files: Sequence[ImageFile], identity: EncoderIdentity) -> Sequence[Entry | Failure]:
        images = [file if file.root else await self._reader.read(file) for file in files]
        return await self._run_batch(_encode, replace(self._job, files=images, identity=identity))

    async def close(self) -> None:
        if self._client is not None:
            with suppress(Exception):
                await aio.wait_for(self._client.run(_close, self._job, on_error="ignore"), DASK_TIMEOUT_S)
            with suppress(Exception):
                await aio.wait_for(self._client.close(), DASK_TIMEOUT_S)

    async def _run_batch(self, task: Callable[[_Job], Awaitable[list[_T | Failure]]], job: _Job) -> list[_T | Failure]:
        """Return the outcome of each file. If the task kills its workers, try one file at a time."""
        try:
            return await self._submit(task, job)
        except _WorkersKilled:
            if len(job.files) == 1:
                return [_KILLED]
        outcomes: list[_T | Failure] = []
        for file in job.files:
            outcomes += await self._run_batch(task, replace(job, files=[file]))
        return outcomes

    async def _submit(self, task: Callable[[_Job], Awaitable[_T]], job: _Job, **options: Any) -> _T:
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "Sending large graph")
                future = self._client.submit(task, job, pure=False, **options)
            try:
                result: _T = await future
            finally:
                future.release()
        except EdgeCacheError:
            raise
        except self._distributed.KilledWorker:
            raise _WorkersKilled(f"--dask {self._address}: several workers died, possibly out of memory") from None
        except Exception as error:  # Dask raises many types, including whatever a worker fails to unpickle.
            raise EdgeCacheError(
                f"--dask {self._address}: {type(error).__name__}: {' '.join(str(error).split()).rstrip('.')}. "
                "Check that the scheduler is running, and that it and every worker have this release of edgecache."
            ) from None
        return result


# The rest runs on the Dask workers.

_builds: dict[tuple[str, str], _WorkerBuild] = {}  # By build and worker, since workers may share a process.


class _WorkerBuild:
    """What one Dask worker holds for one build. It outlasts `_close`, so that a late task cannot reload the model."""

    def __init__(self, job: _Job, threads: int) -> None:
        self.reader = ImageReader()
        self.encoder = EntryEncoder(job.spec, job.device, threads, self.reader)
        self.tasks = 0
        self.expiry: asyncio.Task[None] | None = None


@contextmanager
def _join_build(job: _Job, worker: Any = None) -> Iterator[_WorkerBuild]:
    worker = worker or importlib.import_module("distributed").get_worker()
    key = job.build, worker.id
    if key not in _builds:
        _builds[key] = _WorkerBuild(job, worker.state.nthreads)
    build = _builds[key]
    if build.expiry is not None:
        build.expiry.cancel()
    build.tasks += 1
    try:
        yield build
    except EdgeCacheError as error:
        raise EdgeCacheError(f"Dask worker {worker.address}: {error}") from None
    finally:
        build.tasks -= 1
        if not build.tasks:
            build.expiry = spawn(_expire(key))


async def _expire(key: tuple[str, str]) -> None:
    await asyncio.sleep(IDLE_S)
    await _builds.pop(key).encoder.close()


async def _identify(job: _Job) -> EncoderIdentity:
    with _join_build(job) as build:
        return await build.encoder.identify()


async def _hash(job: _Job) -> list[Hashed | Failure]:
    with _join_build(job) as build:
        return await asyncio.gather(*map(build.reader.hash, job.files))


async def _encode(job: _Job) -> list[Entry | Failure]:
    assert job.identity is not None
    with _join_build(job) as build:
        return await build.encoder.encode(job.files, job.identity)


async def _close(job: _Job, dask_worker: Any) -> None:
    with _join_build(job, dask_worker) as build:
        await build.encoder.close()
