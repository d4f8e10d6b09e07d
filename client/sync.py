"""The Python client without await: each call waits for its answer; an event loop runs on a thread of its own.

A forked process has this object but not the thread, so its first call starts a new thread and new connections: the
workers of a data loader may use their parent's client.
"""

from __future__ import annotations

import asyncio
import os
import threading
import weakref
from collections.abc import Collection, Coroutine, Iterable, Mapping
from concurrent.futures import CancelledError
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from .alike import Similar
from .answers import Holding, Many
from .arguments import Digest, DigestT, Encode
from .client import TIMEOUT_S, Client
from .requests import GetManyRequest, GetRequest, LocateRequest
from .video import watch as watches
from .video.reuse import PROMISE
from .video.sampling import FPS
from .video.sync import Stream, Watch

if TYPE_CHECKING:
    from pathlib import Path
    from types import TracebackType
    from typing import Self

    from ..protocol.features import Features
    from .images.snapshot import ImageLike
    from .tensors import FeaturesLike

_T = TypeVar("_T")

# Time to close the last connections when the program ends.
CLOSE_TIMEOUT_S = 1.0

_after_fork = threading.Lock()
_pid = os.getpid()  # remembered, so that no call has to ask the system


def _forked() -> None:
    global _pid
    _pid = os.getpid()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forked)


class SyncClient:
    """`Client` for programs without an event loop: the same arguments, answers and errors. Threads may share one.

    Use it in `with`, or call `close` at the end.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        encode: Encode | None = None,
        encoder: str | None = None,
        version: str | int | None = None,
        timeout_s: float = TIMEOUT_S,
        cluster_key: str | Path | None = None,
        token: str | None = None,
        namespace: str | None = None,
    ) -> None:
        self._make = partial(
            Client,
            url,
            encode=encode,
            encoder=encoder,
            version=version,
            timeout_s=timeout_s,
            cluster_key=cluster_key,
            token=token,
            namespace=namespace,
        )
        self._is_closed = False
        # Keep the parent process's client and do not close it: this process shares its sockets and selector.
        self._of_parents: list[object] = []
        self._start()

    def _start(self) -> None:
        self._lock = threading.Lock()  # of `_is_closed`: no call begins after the last one
        self._client = self._make()
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, name="edgecache client", daemon=True)
        self._thread.start()
        self._pid = _pid
        # Programs may forget to close it, or end first: then it closes silently, and ends its thread.
        self._forgotten = weakref.finalize(self, _end_forgotten, self._client, self._loop, self._thread, self._pid)

    def __reduce__(self) -> tuple[Any, ...]:
        """In another process it is a client of its own: workers of a data loader may be started so, and not forked."""
        return _again, (self._make.args, self._make.keywords)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections and end the thread; calls of other threads end too. Harmless when repeated."""
        if threading.current_thread() is self._thread:
            raise RuntimeError("a SyncClient cannot be closed by its own encode= coroutine")
        with self._lock:
            was_closed, self._is_closed = self._is_closed, True
        self._forgotten.detach()
        if was_closed or self._pid != _pid:
            return
        asyncio.run_coroutine_threadsafe(self._end(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _end(self) -> None:
        under_way = asyncio.all_tasks() - {asyncio.current_task()}
        for call in under_way:
            call.cancel()
        await asyncio.gather(*under_way, return_exceptions=True)
        await self._client.close()

    def encode(
        self,
        image: ImageLike,
        *,
        encode: Encode | None = None,
        encoder: str | None = None,
        version: str | int | None = None,
        min_fidelity: float | None = None,
        exact: bool = False,
    ) -> Features:
        """See `Client.encode`."""
        call = self._here().encode
        return self._wait(
            call(image, encode=encode, encoder=encoder, version=version, min_fidelity=min_fidelity, exact=exact)
        )

    def get(
        self,
        digest: Digest,
        *,
        encoder: str | None = None,
        version: str | int | None = None,
        min_fidelity: float | None = None,
        exact: bool = False,
        reuse: float | None = None,
        copy: bool = True,
    ) -> Features | None:
        """See `Client.get`."""
        client = self._here()
        options = client._options.for_read(encoder, version, min_fidelity, exact, reuse)
        return client._pipeline.run_blocking(GetRequest(digest, options, copy), self._wait)

    def get_many(
        self,
        digests: Iterable[DigestT],
        *,
        encoder: str | None = None,
        version: str | int | None = None,
        min_fidelity: float | None = None,
        exact: bool = False,
        reuse: float | None = None,
        copy: bool = True,
    ) -> Many[DigestT]:
        """See `Client.get_many`."""
        client = self._here()
        options = client._options.for_read(encoder, version, min_fidelity, exact, reuse)
        return client._pipeline.run_blocking(GetManyRequest(digests, options, copy), self._wait)

    def put(
        self,
        digest: Digest,
        array: FeaturesLike,
        *,
        encoder: str | None = None,
        version: str | int | None = None,
        durable: bool = False,
        exact: bool = False,
        note: Mapping[str, object] | None = None,
        fill: bool = False,
    ) -> int:
        """See `Client.put`."""
        client = self._here()
        request = client._build_put(digest, array, encoder, version, note, durable=durable, exact=exact, fill=fill)
        return client._pipeline.run_blocking(request, self._wait).copies

    def link(
        self,
        digest: Digest,
        earlier: Digest,
        *,
        promise: float = PROMISE,
        encoder: str | None = None,
        version: str | int | None = None,
    ) -> int:
        """See `Client.link`."""
        link = self._here().link
        return self._wait(link(digest, earlier, promise=promise, encoder=encoder, version=version))

    def held(self, digest: Digest, *, encoder: str | None = None, version: str | int | None = None) -> Holding | None:
        """See `Client.held`."""
        client = self._here()
        request = LocateRequest(digest, client._options.for_read(encoder, version))
        return client._pipeline.run_blocking(request, self._wait)

    def has(self, digest: Digest, *, encoder: str | None = None, version: str | int | None = None) -> bool:
        """See `Client.has`."""
        return self.held(digest, encoder=encoder, version=version) is not None

    def similar(
        self,
        image: ImageLike | Digest | None = None,
        k: int = 10,
        *,
        text: str | None = None,
        among: Iterable[DigestT] | None = None,
        encoder: str | None = None,
        version: str | int | None = None,
    ) -> Similar:
        """See `Client.similar`."""
        return self._wait(self._here().similar(image, k, text=text, among=among, encoder=encoder, version=version))

    def forget(self, digest: Digest, *, encoder: str | None = None, version: str | int | None = None) -> bool:
        """See `Client.forget`."""
        return self._wait(self._here().forget(digest, encoder=encoder, version=version))

    def stream(self, name: str, *, promise: float = PROMISE) -> Stream:
        """See `Client.stream`."""
        return Stream(self, name, promise)

    def watch(
        self,
        source: str | os.PathLike[str],
        *,
        fps: float = FPS,
        promise: float = PROMISE,
        name: str | None = None,
        links: bool = False,
    ) -> Watch:
        """See `Client.watch`; the frames come by `for`."""

        async def begin(client: Client) -> watches.Watch:
            return client.watch(source, fps=fps, promise=promise, name=name, links=links)

        return Watch(self, self._wait(begin(self._here())))

    def invalidate(self, encoder: str, version: str | int | None = None, *, now: bool = False) -> int:
        """See `Client.invalidate`."""
        return self._wait(self._here().invalidate(encoder, version, now=now))

    def invalidation(
        self, encoder: str, version: str | int | None = None, *, now: bool = False, known: bool = False
    ) -> dict[str, Any]:
        """See `Client.invalidation`."""
        return self._wait(self._here().invalidation(encoder, version, now=now, known=known))

    def clear(self, encoder: str, *, known: bool = False) -> int:
        """See `Client.clear`."""
        return self._wait(self._here().clear(encoder, known=known))

    def cluster(self) -> dict[str, Any]:
        """See `Client.cluster`."""
        return self._wait(self._here().cluster())

    def stats(self) -> dict[str, Any]:
        """See `Client.stats`."""
        return self._wait(self._here().stats())

    def members(self) -> tuple[dict[str, Any], dict[str, str]]:
        """See `Client.members`."""
        return self._wait(self._here().members())

    def stats_of(self, urls: Collection[str]) -> dict[str, Any]:
        """See `Client.stats_of`."""
        return self._wait(self._here().stats_of(urls))

    def _here(self) -> Client:
        """The client of this process."""
        if self._is_closed:
            raise RuntimeError("this client is closed")
        if self._pid != _pid:
            with _after_fork:
                if self._pid != _pid and not self._is_closed:
                    self._of_parents.append((self._client, self._loop))
                    self._start()
        return self._client

    def _wait(self, call: Coroutine[Any, Any, _T]) -> _T:
        if threading.current_thread() is self._thread:
            call.close()
            raise RuntimeError("a SyncClient's own encode= coroutine cannot wait for it: make encode= a plain function")
        with self._lock:
            if self._is_closed:
                call.close()
                raise RuntimeError("this client is closed")
            future = asyncio.run_coroutine_threadsafe(call, self._loop)
        try:
            return future.result()
        except CancelledError:
            if self._is_closed:
                raise RuntimeError("this client was closed by another thread") from None
            raise
        except BaseException:
            future.cancel()  # an interrupt of this thread ends the call too
            raise


def _again(arguments: tuple[Any, ...], named: dict[str, Any]) -> SyncClient:
    return SyncClient(*arguments, **named)


def _end_forgotten(client: Client, loop: asyncio.AbstractEventLoop, thread: threading.Thread, pid: int) -> None:
    """Close the client of a SyncClient that was deleted, or whose program ends."""
    if pid != os.getpid() or not thread.is_alive():
        return

    async def end() -> None:
        await client.close()
        loop.stop()

    asyncio.run_coroutine_threadsafe(end(), loop)
    if threading.current_thread() is not thread:  # its own thread may have dropped the last reference
        thread.join(CLOSE_TIMEOUT_S)
