"""Runs an asynchronous client on a background thread, for `SyncClient` and `cached`.

A forked child inherits the client but not its thread, so the child's first call starts a new thread and new
connections. Data loader workers can therefore use their parent's client.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import weakref
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, wait
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from ..common import system
from .calls.execution import InlineExecutor, WaitingCaller
from .calls.greenlets import ProcessLock, run_loop
from .client import Client, get_core
from .read_through.write_behind import LINGER_S, WriteBehind

if TYPE_CHECKING:
    from .core.core import ClientCore

_T = TypeVar("_T")

# How long to wait for connections to close when the process exits.
CLOSE_TIMEOUT_S = 1.0

_restart_lock = ProcessLock()
_pid = _importer_pid = os.getpid()  # Cached to avoid a system call per request.


def _refresh_pid() -> None:
    """Update the cached process ID in a forked child."""
    global _pid
    _pid = os.getpid()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_refresh_pid)


def _is_worker_process() -> bool:
    """Return whether this is a child process, which may exit without the cleanup that flushes deferred writes."""
    if _pid != _importer_pid or system.is_forked():  # A job queue may import the job's modules only after its fork.
        return True
    multiprocessing = sys.modules.get("multiprocessing")
    return multiprocessing is not None and multiprocessing.current_process().name != "MainProcess"


class ClientRunner:
    """Owns a `Client`, the thread that runs its event loop, and its deferred writes. Any thread may use it.

    After a fork, `core`, `loop` and `writes` are still the parent's until `get_core` or `get_client` is called.
    Once the interpreter is finalizing, the thread no longer runs, so the client counts as closed.
    """

    def __init__(self, create_client: Callable[[], Client]) -> None:
        self._create_client = create_client
        self._is_closed = False
        # Clients inherited through a fork are never closed, because the parent shares their sockets and selector.
        self._inherited: list[object] = []
        self._start()

    def _start(self, parent: ClientCore | None = None) -> None:
        """Create this process's async client and start the thread that runs its event loop."""
        self._lock = threading.Lock()  # Guards `_is_closed`, so that no call starts after `close`.
        self._client = self._create_client()
        self.core = get_core(self._client)
        if parent is not None:
            self.core.http.inherit(parent.http)
        self.loop = asyncio.new_event_loop()
        executor = InlineExecutor(partial(_wait_for, self.loop))  # It must not keep this object alive.
        self.writes = self.core.read_through.enable_write_behind(executor)
        self.is_in_worker = _is_worker_process()
        self.core.local_encoding.may_defer = not self.is_in_worker
        self._thread = threading.Thread(target=run_loop, args=(self.loop,), name="edgecache client", daemon=True)
        self._thread.start()
        self._pid = _pid
        # If `close` is never called, clean up quietly on garbage collection or at exit.
        self._finalizer = weakref.finalize(
            self, _close_abandoned, weakref.ref(self), self._client, self.writes, self.loop, self._thread, self._pid
        )

    def close(self) -> None:
        """Flush deferred writes, cancel other threads' calls and close all connections. This is idempotent."""
        if threading.current_thread() is self._thread:
            raise RuntimeError("a SyncClient cannot be closed by its own encode= coroutine")
        if sys.is_finalizing():
            return
        with self._lock:
            was_closed, self._is_closed = self._is_closed, True
        self._finalizer.detach()
        if was_closed or self._pid != _pid:
            return
        self.writes.close()
        asyncio.run_coroutine_threadsafe(self._shut_down(), self.loop).result()
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join()

    async def _shut_down(self) -> None:
        """Cancel the calls in flight and close the async client."""
        in_flight = asyncio.all_tasks() - {asyncio.current_task()}
        for call in in_flight:
            call.cancel()
        await asyncio.gather(*in_flight, return_exceptions=True)
        await self._client.close()

    def get_core(self, flush: bool = True) -> ClientCore:
        """Return this process's core, starting a new client after a fork. Raises `RuntimeError` after `close`.

        With `flush`, first wait for deferred writes, so that the next request is ordered after them.
        """
        if self._is_closed or sys.is_finalizing():
            raise RuntimeError("this client is closed")
        if self._pid != _pid:
            with _restart_lock.get():
                if self._pid != _pid and not self._is_closed:
                    self._inherited.append((self._client, self.loop))
                    self._start(self.core)
        if flush and self.writes.pending and threading.current_thread() is not self._thread:
            self.writes.flush()
        return self.core

    def get_client(self) -> Client:
        """Return the async client of `get_core`, whose coroutines must be passed to `run_on_loop`."""
        self.get_core()
        return self._client

    def run_on_loop(self, call: Coroutine[Any, Any, _T]) -> _T:
        """Run `call` on the background event loop and block until it returns.

        Raises:
            RuntimeError: If the client is closed, or if called from the loop's own thread, which would deadlock.
        """
        if threading.current_thread() is self._thread:
            call.close()
            raise RuntimeError("a SyncClient's own encode= coroutine cannot wait for it: make encode= a plain function")
        with self._lock:
            if self._is_closed or sys.is_finalizing():
                call.close()
                raise RuntimeError("this client is closed")
            caller = WaitingCaller(call, self.loop)
        try:
            result: _T = caller.wait()
        except CancelledError:
            if self._is_closed:
                raise RuntimeError("this client was closed by another thread") from None
            raise
        return result


def _wait_for(loop: asyncio.AbstractEventLoop, call: Coroutine[Any, Any, _T]) -> _T:
    """Run `call` on another thread's `loop` and block until it returns."""
    return asyncio.run_coroutine_threadsafe(call, loop).result()


def _close_abandoned(
    runner: weakref.ref[ClientRunner],
    client: Client,
    writes: WriteBehind,
    loop: asyncio.AbstractEventLoop,
    thread: threading.Thread,
    pid: int,
) -> None:
    """Close the connections of a `SyncClient` that was garbage collected or left open at exit.

    At exit, the loop keeps running, because a later exit handler may still use or close the client.
    """
    if pid != os.getpid() or not thread.is_alive():
        return

    async def disconnect() -> None:
        while writes.pending:  # noqa: ASYNC110 (another thread is sending them)
            await asyncio.sleep(LINGER_S)
        await client.close()

    disconnected = asyncio.run_coroutine_threadsafe(disconnect(), loop)
    if runner() is not None:
        wait([disconnected], CLOSE_TIMEOUT_S)
        return
    disconnected.add_done_callback(lambda _: loop.call_soon_threadsafe(loop.stop))
    if threading.current_thread() is not thread:  # The loop's own thread may have dropped the last reference.
        thread.join(CLOSE_TIMEOUT_S)
