"""`put_many` and `encode_many`, which consume their input lazily and report errors per item."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, TypeAlias, TypeVar

from ...protocol.errors import InvalidValue
from ..errors import NoNodeAnswers
from .puts import PutBatch, PutRequest

if TYPE_CHECKING:
    from ...common.concurrency_window import SlidingWindow
    from ..calls.execution import Executor
    from ..images.snapshot import HashedImage

# For the user's own function, this many images are held in memory and looked up together.
LOOKUPS_MAX = 64
# Such a group ends once its images exceed this size.
GROUP_BYTES_MAX = 128 * 1024 * 1024

Progress: TypeAlias = Callable[[int], object]
"""A function that receives the number of items that have just finished, such as `tqdm.update`."""

_T = TypeVar("_T")


async def put_all(
    items: Any,
    build: Callable[[Any, Any], PutRequest],
    send_batch: Callable[[PutBatch], Awaitable[list[int | Exception]]],
    executor: Executor,
    progress: Progress | None,
) -> list[int | Exception]:
    """Store the (digest, features) pairs in `items` in batches, and return each one's copy count or error."""
    results: list[int | Exception] = []
    batch, report = PutBatch(), _check_progress(progress)
    positions: list[int] = []

    async def send() -> None:
        for position, outcome in zip(positions, await send_batch(batch), strict=True):
            results[position] = outcome
        report(len(positions))

    for item in _iterate("items", items.items() if isinstance(items, Mapping) else items):
        try:
            if not isinstance(item, tuple | list) or len(item) != 2:
                raise InvalidValue(f"item {item!a:.80}: expected a pair of a digest and its features")
            request = build(*item)
            await executor.compute(request.input_bytes, request.prepare)
        except InvalidValue as error:
            results.append(error.with_traceback(None))  # The traceback would keep the features in memory.
            report(1)
            continue
        if not batch.accepts(request):
            await send()
            batch, positions = PutBatch(), []
        batch.add(request)
        positions.append(len(results))
        results.append(0)
    if positions:
        await send()
    return results


async def encode_all(
    images: Iterable[Any],
    snapshot: Callable[[Any], Awaitable[HashedImage]],
    encode_group: Callable[[list[HashedImage], Progress], Awaitable[list[_T | Exception]]],
    progress: Progress | None,
) -> list[_T | Exception]:
    """Encode `images` in groups. Each is copied before the next is requested, as cameras reuse buffers."""
    results: list[Any] = []
    group: dict[int, HashedImage] = {}
    report = _check_progress(progress)

    async def finish() -> None:
        for position, result in zip(group, await encode_group(list(group.values()), report), strict=True):
            results[position] = result
        group.clear()

    for position, image in enumerate(_iterate("images", images)):
        results.append(copy := await _capture(snapshot(image)))
        if isinstance(copy, Exception):
            report(1)
            continue
        group[position] = copy
        if len(group) >= LOOKUPS_MAX or sum(each.nbytes for each in group.values()) >= GROUP_BYTES_MAX:
            await finish()
    if group:
        await finish()
    return results


async def upload_all(
    images: Iterable[Any],
    snapshot: Callable[[Any], Awaitable[HashedImage]],
    upload: Callable[[HashedImage], Awaitable[_T]],
    window: SlidingWindow,
    executor: Executor,
    progress: Progress | None,
) -> list[_T | Exception]:
    """Pass `images` through `window`, and return each one's features or error.

    The uploads run on the event loop, while the iterator and `progress` run on the caller's thread.
    """
    results: list[Any] = []
    finished: deque[tuple[int, asyncio.Future[_T | Exception]]] = deque()
    report, pending = _check_progress(progress), 0

    async def upload_one(image: HashedImage) -> _T | Exception:
        return await _capture(upload(image))

    async def start(position: int, image: HashedImage) -> None:
        while not window.has_room(image.nbytes):
            await window.wait()
        call = window.start(upload_one(image), image.nbytes)
        call.add_done_callback(lambda done: finished.append((position, done)))

    async def wait_for_result() -> None:
        if not finished:
            await window.wait()

    def collect() -> int:
        count = len(finished)
        for _ in range(count):
            position, call = finished.popleft()
            results[position] = call.result()
            report(1)
        return count

    try:
        for position, image in enumerate(_iterate("images", images)):
            results.append(copy := await _capture(snapshot(image)))
            if isinstance(copy, Exception):
                report(1)
                continue
            pending += 1
            await executor.wait(start(position, copy))
            pending -= collect()
        while pending:
            await executor.wait(wait_for_result())
            pending -= collect()
    finally:
        if pending:
            await executor.wait(window.cancel())
    return results


async def _capture(call: Awaitable[_T]) -> _T | Exception:
    """Return the result or the error of `call`. An unreachable cluster would fail every item, so that is raised."""
    try:
        return await call
    except NoNodeAnswers:
        raise
    except Exception as error:
        return error


def _iterate(name: str, values: Iterable[_T]) -> Iterator[_T]:
    """Return an iterator over the argument `name`. Raises `InvalidValue` if it is a single path, file or value."""
    if not isinstance(values, str | bytes | bytearray | os.PathLike) and not hasattr(values, "read"):
        try:
            return iter(values)
        except TypeError:
            pass
    raise InvalidValue(f"{name} of type {type(values).__name__}: expected a list or another iterable")


def _check_progress(progress: Progress | None) -> Progress:
    if progress is not None and not callable(progress):
        raise InvalidValue(f"progress {progress!a:.80}: expected a function that takes a count, such as tqdm.update")
    return progress or (lambda count: None)
