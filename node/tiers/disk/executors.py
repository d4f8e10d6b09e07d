"""Executors for the blocking calls of the disk tier."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import ParamSpec, Protocol, TypeVar

_P = ParamSpec("_P")
_T = TypeVar("_T")


class DiskExecutor(Protocol):
    """Runs blocking disk operations on behalf of the event loop."""

    async def read(self, work: Callable[_P, _T], *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Run `work` on a reader thread and return its result."""

    async def write(self, work: Callable[_P, _T], *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Run `work` on the single writer thread and return its result."""

    def close(self) -> None:
        """Stop accepting work."""


class ThreadedExecutor:
    """Uses `readers` reader threads and one writer thread, all started on demand."""

    def __init__(self, readers: int) -> None:
        self._readers = ThreadPoolExecutor(readers, "disk-read")
        self._writer = ThreadPoolExecutor(1, "disk-write")

    async def read(self, work: Callable[_P, _T], *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Run `work` on a reader thread and return its result."""
        return await asyncio.get_running_loop().run_in_executor(self._readers, partial(work, *args, **kwargs))

    async def write(self, work: Callable[_P, _T], *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Run `work` on the writer thread and return its result."""
        return await asyncio.get_running_loop().run_in_executor(self._writer, partial(work, *args, **kwargs))

    def close(self) -> None:
        """Shut down the threads without waiting for their remaining work."""
        self._readers.shutdown(wait=False)
        self._writer.shutdown(wait=False)


class InlineExecutor:
    """Runs every call on the event loop, which suits in-memory directories."""

    async def read(self, work: Callable[_P, _T], *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Yield to the event loop, then call `work` and return its result."""
        await asyncio.sleep(0)
        return work(*args, **kwargs)

    async def write(self, work: Callable[_P, _T], *args: _P.args, **kwargs: _P.kwargs) -> _T:
        """Yield to the event loop, then call `work` and return its result."""
        await asyncio.sleep(0)
        return work(*args, **kwargs)

    def close(self) -> None:
        """Do nothing: there are no threads."""
