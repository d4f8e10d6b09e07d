"""The blocking client.

Shared memory, the socket and the user's `encode` function run on the calling thread, and HTTP on a background loop.

A forked child inherits the client but not its thread, so the child's first call starts a new thread and new
connections. Data loader workers can therefore use their parent's client.
"""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import weakref
from collections.abc import Collection, Coroutine, Iterable, Mapping
from concurrent.futures import CancelledError
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from ..protocol.labels import Time
from ..protocol.pooling import Pooling
from .arguments import Digest, DigestT, Encode
from .bulk import Progress
from .client import DEFAULT_TIMEOUT_S, Client
from .defaults import PROMISE
from .execution import InlineExecutor, WaitingCaller, run_inline
from .models import BatchResult, FeatureLocation
from .requests import GetManyRequest, GetRequest, LocateRequest
from .similarity import Similar
from .sync_listing import SyncListing
from .video.capture.sampling import FPS
from .video.sync import SyncStream, SyncWatch
from .write_behind import LINGER_S, WriteBehind

if TYPE_CHECKING:
    from pathlib import Path
    from types import TracebackType

    from ..compat import Self
    from ..protocol.features import Features
    from .images.snapshot import ImageLike
    from .tensors import FeaturesLike
    from .video import watch as watches

_T = TypeVar("_T")

# How long to wait for connections to close when the process exits.
CLOSE_TIMEOUT_S = 1.0

_restart_lock = threading.Lock()
_pid = _importer_pid = os.getpid()  # Cached to avoid a system call per request.


def _refresh_pid() -> None:
    """Update the cached process ID in a forked child."""
    global _pid
    _pid = os.getpid()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_refresh_pid)


def _is_worker_process() -> bool:
    """Return whether this is a child process, which may exit without the cleanup that flushes deferred writes."""
    multiprocessing = sys.modules.get("multiprocessing")
    return _pid != _importer_pid or (
        multiprocessing is not None and multiprocessing.current_process().name != "MainProcess"
    )


class SyncClient:
    """A blocking, thread-safe version of `Client` with the same arguments, results and errors.

    Use it as a context manager, or call `close` when done.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        encode: Encode | None = None,
        encoder: str | None = None,
        version: str | int | None = None,
        timeout_s: float = DEFAULT_TIMEOUT_S,
        cluster_key: str | Path | None = None,
        token: str | None = None,
        namespace: str | None = None,
    ) -> None:
        self._client_factory = partial(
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
        # Clients inherited through a fork are never closed, because the parent shares their sockets and selector.
        self._inherited: list[object] = []
        self._start()

    def _start(self, parent: Client | None = None) -> None:
        """Create this process's async client and start the thread that runs its event loop."""
        self._lock = threading.Lock()  # Guards `_is_closed`, so that no call starts after `close`.
        self._client = self._client_factory()
        if parent is not None:
            self._client._http.inherit(parent._http)
        self._loop = asyncio.new_event_loop()
        executor = InlineExecutor(partial(_wait_for, self._loop))  # It must not keep this object alive.
        self._writes = self._client._read_through.enable_write_behind(executor)
        self._client._local_encoding.may_defer = not _is_worker_process()
        self._thread = threading.Thread(target=self._loop.run_forever, name="edgecache client", daemon=True)
        self._thread.start()
        self._pid = _pid
        # If `close` is never called, clean up quietly on garbage collection or at exit.
        self._finalizer = weakref.finalize(
            self, _close_abandoned, self._client, self._writes, self._loop, self._thread, self._pid
        )

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the constructor arguments, so that a spawned data loader worker gets its own client."""
        return _again, (self._client_factory.args, self._client_factory.keywords)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Flush deferred writes, cancel other threads' calls and close all connections. This is idempotent."""
        if threading.current_thread() is self._thread:
            raise RuntimeError("a SyncClient cannot be closed by its own encode= coroutine")
        with self._lock:
            was_closed, self._is_closed = self._is_closed, True
        self._finalizer.detach()
        if was_closed or self._pid != _pid:
            return
        self._writes.close()
        asyncio.run_coroutine_threadsafe(self._shut_down(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _shut_down(self) -> None:
        """Cancel the calls in flight and close the async client."""
        in_flight = asyncio.all_tasks() - {asyncio.current_task()}
        for call in in_flight:
            call.cancel()
        await asyncio.gather(*in_flight, return_exceptions=True)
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
        """Return the features of `image`, encoding it on a miss. See `Client.encode`.

        The output of a fast `encode` function is stored a few milliseconds after this call returns. This client always
        reads its own writes, and its other methods, including `close`, wait for them.
        """
        client = self._get_client(flush=False)
        options = client._options.resolve(encoder, version, min_fidelity, exact)
        return run_inline(client._encode_image(image, encode, options, InlineExecutor(self._run_on_loop)))

    def encode_many(
        self,
        images: Iterable[ImageLike],
        *,
        encode: Encode | None = None,
        encoder: str | None = None,
        version: str | int | None = None,
        min_fidelity: float | None = None,
        exact: bool = False,
        progress: Progress | None = None,
    ) -> list[Features | Exception]:
        """Return each image's features or error, once all are stored. See `Client.encode_many`."""
        client = self._get_client()
        options = client._options.resolve(encoder, version, min_fidelity, exact)
        return run_inline(client._encode_many(images, encode, options, progress, InlineExecutor(self._run_on_loop)))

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
        """Return the cached features of the image with `digest`, or None on a miss. See `Client.get`."""
        client = self._get_client()
        options = client._options.for_read(encoder, version, min_fidelity, exact, reuse)
        return client._pipeline.run_blocking(GetRequest(digest, options, copy), self._run_on_loop)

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
    ) -> BatchResult[DigestT]:
        """Return the cached features of several images, keyed by digest. See `Client.get_many`."""
        client = self._get_client()
        options = client._options.for_read(encoder, version, min_fidelity, exact, reuse)
        return client._pipeline.run_blocking(GetManyRequest(digests, options, copy), self._run_on_loop)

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
        deferred: bool = False,
    ) -> int:
        """Store features and return the number of nodes that now hold them. See `Client.put`."""
        client = self._get_client()
        request = client._build_put(
            digest,
            array,
            encoder,
            version,
            note,
            copy=False,
            durable=durable,
            exact=exact,
            fill=fill,
            deferred=deferred,
        )
        request.prepare()
        return client._pipeline.run_blocking(request, self._run_on_loop).copies

    def put_many(
        self,
        items: Mapping[DigestT, FeaturesLike] | Iterable[tuple[Digest, FeaturesLike]],
        *,
        encoder: str | None = None,
        version: str | int | None = None,
        durable: bool = False,
        exact: bool = False,
        fill: bool = False,
        progress: Progress | None = None,
    ) -> list[int | Exception]:
        """Store many features and return each item's number of copies or error. See `Client.put_many`."""
        put_many, executor = self._get_client()._put_many, InlineExecutor(self._run_on_loop)
        return run_inline(
            put_many(items, encoder, version, progress, executor, durable=durable, exact=exact, fill=fill)
        )

    def link(
        self,
        digest: Digest,
        earlier: Digest,
        *,
        promise: float = PROMISE,
        encoder: str | None = None,
        version: str | int | None = None,
    ) -> int:
        """Let `digest` reuse the features of `earlier`, and return the link's replica count. See `Client.link`."""
        link = self._get_client().link
        return self._run_on_loop(link(digest, earlier, promise=promise, encoder=encoder, version=version))

    def held(
        self, digest: Digest, *, encoder: str | None = None, version: str | int | None = None
    ) -> FeatureLocation | None:
        """Return the node, tier and encoder of the features, or None on a miss. See `Client.held`."""
        client = self._get_client()
        request = LocateRequest(digest, client._options.for_read(encoder, version))
        return client._pipeline.run_blocking(request, self._run_on_loop)

    def has(self, digest: Digest, *, encoder: str | None = None, version: str | int | None = None) -> bool:
        """Return whether any node holds the features. See `Client.has`."""
        return self.held(digest, encoder=encoder, version=version) is not None

    def similar(
        self,
        image: ImageLike | Digest | None = None,
        k: int = 10,
        *,
        text: str | None = None,
        camera: str | None = None,
        since: Time | None = None,
        until: Time | None = None,
        among: Iterable[DigestT] | None = None,
        pooling: Pooling | None = None,
        encoder: str | None = None,
        version: str | int | None = None,
    ) -> Similar:
        """Return the `k` cached images most similar to `image` or `text`. See `Client.similar`."""
        return self._run_on_loop(
            self._get_client().similar(
                image,
                k,
                text=text,
                camera=camera,
                since=since,
                until=until,
                among=among,
                pooling=pooling,
                encoder=encoder,
                version=version,
            )
        )

    def label(
        self,
        image: Features | ImageLike | Digest,
        *,
        name: str = "",
        camera: str = "",
        time: Time | None = None,
        uri: str = "",
        encoder: str | None = None,
        version: str | int | None = None,
    ) -> None:
        """Record a cached image's file name, or its camera and time. See `Client.label`."""
        self._run_on_loop(
            self._get_client().label(
                image, name=name, camera=camera, time=time, uri=uri, encoder=encoder, version=version
            )
        )

    def unlabel(
        self,
        digest: Digest,
        *,
        name: str = "",
        camera: str = "",
        uri: str = "",
        encoder: str | None = None,
        version: str | int | None = None,
    ) -> None:
        """Remove the labels of an image that have all the given fields. See `Client.unlabel`."""
        self._run_on_loop(
            self._get_client().unlabel(digest, name=name, camera=camera, uri=uri, encoder=encoder, version=version)
        )

    def entries(
        self,
        *,
        encoder: str | None = None,
        version: str | int | None = None,
        camera: str | None = None,
        since: Time | None = None,
        until: Time | None = None,
        added_since: Time | None = None,
    ) -> SyncListing:
        """Return an iterator over the entries of all members. See `Client.entries`."""
        listing = self._get_client().entries(
            encoder=encoder, version=version, camera=camera, since=since, until=until, added_since=added_since
        )
        return SyncListing(listing, self._run_on_loop)

    def forget(self, digest: Digest, *, encoder: str | None = None, version: str | int | None = None) -> bool:
        """Delete an image's features from every node, and return whether any had them. See `Client.forget`."""
        return self._run_on_loop(self._get_client().forget(digest, encoder=encoder, version=version))

    def stream(
        self, name: str, *, promise: float = PROMISE, whole_frame: bool = False, ignore_small_changes: bool = False
    ) -> SyncStream:
        """Return a stream that reuses features across near-identical frames. See `Client.stream`."""
        return SyncStream(self, name, promise, whole_frame, ignore_small_changes)

    def watch(
        self,
        source: str | os.PathLike[str],
        *,
        fps: float = FPS,
        promise: float = PROMISE,
        name: str | None = None,
        links: bool = False,
        whole_frame: bool = False,
        ignore_small_changes: bool = False,
        tls_verify: bool | str | os.PathLike[str] | None = None,
    ) -> SyncWatch:
        """Return a blocking iterator over the frames of `source` and their features. See `Client.watch`."""

        async def begin(client: Client) -> watches.Watch:
            return client.watch(
                source,
                fps=fps,
                promise=promise,
                name=name,
                links=links,
                whole_frame=whole_frame,
                ignore_small_changes=ignore_small_changes,
                tls_verify=tls_verify,
            )

        return SyncWatch(self, self._run_on_loop(begin(self._get_client())))

    def invalidate(self, encoder: str, version: str | int | None = None, *, now: bool = False) -> int:
        """Make `version` current and return the number of entries deleted. See `Client.invalidate`."""
        return self._run_on_loop(self._get_client().invalidate(encoder, version, now=now))

    def invalidation(
        self, encoder: str, version: str | int | None = None, *, now: bool = False, known: bool = False
    ) -> dict[str, Any]:
        """Make `version` current and return the node's full response. See `Client.invalidation`."""
        return self._run_on_loop(self._get_client().invalidation(encoder, version, now=now, known=known))

    def clear(self, encoder: str, version: str | int | None = None, *, known: bool = False) -> int:
        """Delete the features of `encoder`, or of one version, and count the copies dropped. See `Client.clear`."""
        return self._run_on_loop(self._get_client().clear(encoder, version, known=known))

    def cluster(self) -> dict[str, Any]:
        """Return the body of GET /v1/cluster. See `Client.cluster`."""
        return self._run_on_loop(self._get_client().cluster())

    def retire(self, member: str) -> None:
        """Make the cluster forget a member that will not return. See `Client.retire`."""
        self._run_on_loop(self._get_client().retire(member))

    def stats(self) -> dict[str, Any]:
        """Return the current node's counters. See `Client.stats`."""
        return self._run_on_loop(self._get_client().stats())

    def fleet(self) -> dict[str, Any]:
        """Return the body of GET /v1/fleet. See `Client.fleet`."""
        return self._run_on_loop(self._get_client().fleet())

    def members(self) -> tuple[dict[str, Any], dict[str, str]]:
        """Return the cluster description and the URL of each live member. See `Client.members`."""
        return self._run_on_loop(self._get_client().members())

    def stats_of(self, urls: Collection[str]) -> dict[str, Any]:
        """Return the counters of each responding node in `urls`. See `Client.stats_of`."""
        return self._run_on_loop(self._get_client().stats_of(urls))

    def _get_client(self, flush: bool = True) -> Client:
        """Return this process's async client, starting a new one after a fork. Raises `RuntimeError` after `close`.

        With `flush`, first wait for deferred writes, so that the next request is ordered after them.
        """
        if self._is_closed:
            raise RuntimeError("this client is closed")
        if self._pid != _pid:
            with _restart_lock:
                if self._pid != _pid and not self._is_closed:
                    self._inherited.append((self._client, self._loop))
                    self._start(self._client)
        if flush and self._writes.pending and threading.current_thread() is not self._thread:
            self._writes.flush()
        return self._client

    def _run_on_loop(self, call: Coroutine[Any, Any, _T]) -> _T:
        """Run `call` on the background event loop and block until it returns.

        Raises:
            RuntimeError: If the client is closed, or if called from the loop's own thread, which would deadlock.
        """
        if threading.current_thread() is self._thread:
            call.close()
            raise RuntimeError("a SyncClient's own encode= coroutine cannot wait for it: make encode= a plain function")
        with self._lock:
            if self._is_closed:
                call.close()
                raise RuntimeError("this client is closed")
            caller = WaitingCaller(call, self._loop)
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


def _again(args: tuple[Any, ...], kwargs: dict[str, Any]) -> SyncClient:
    """Rebuild a pickled `SyncClient`. Existing pickles refer to this function by name."""
    return SyncClient(*args, **kwargs)


def _close_abandoned(
    client: Client, writes: WriteBehind, loop: asyncio.AbstractEventLoop, thread: threading.Thread, pid: int
) -> None:
    """Close the connections and stop the loop of a `SyncClient` that was garbage collected or left open at exit."""
    if pid != os.getpid() or not thread.is_alive():
        return

    async def end() -> None:
        while writes.pending:  # noqa: ASYNC110 (another thread is sending them)
            await asyncio.sleep(LINGER_S)
        await client.close()
        loop.stop()

    asyncio.run_coroutine_threadsafe(end(), loop)
    if threading.current_thread() is not thread:  # The loop's own thread may have dropped the last reference.
        thread.join(CLOSE_TIMEOUT_S)
