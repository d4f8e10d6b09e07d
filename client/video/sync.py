"""Streams and sources for programs without an event loop; see `SyncClient`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Protocol, TypeVar

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from typing import Self

    from ...protocol.features import Features
    from ..images.snapshot import ImageLike
    from . import regions
    from . import stream as streams
    from . import watch as watches
    from .regions import Box
    from .reuse import ReuseStats
    from .watch import Frame

_T = TypeVar("_T")


class StreamProvider(Protocol):
    """The part of `Client` that the wrappers use."""

    def stream(self, name: str, *, promise: float) -> streams.Stream: ...


class LoopRunner(Protocol):
    """The part of `SyncClient` that the wrappers use."""

    def _here(self) -> StreamProvider:
        """Return the asynchronous client of the current process."""

    def _wait(self, call: Coroutine[Any, Any, _T], /) -> _T:
        """Run `call` on the client's event loop, block until it finishes and return its result."""


class Stream:
    """`Client.stream` without await: the same features and stats."""

    def __init__(self, client: LoopRunner, name: str, promise: float) -> None:
        self._client = client
        self._name = name
        self._promise = promise
        self._stream = client._wait(self._here(client._here()))

    @property
    def stats(self) -> ReuseStats:
        """How many frames there were, how many were reused, and how many checks found the promise broken."""
        return self._stream.stats

    def encode(self, image: ImageLike) -> Features:
        """The features of `image`, or those of an earlier frame that looks the same: `reused_from` is its digest."""
        return self._client._wait(self._encode(self._client._here(), image))

    def region(self, name: str) -> Region:
        """See `Stream.region` of the asynchronous client."""
        return Region(self, name)

    def tiles(self, image: ImageLike, across: int = 2) -> list[Features]:
        """See `Stream.tiles` of the asynchronous client."""
        return self._client._wait(self._tiles(self._client._here(), image, across))

    async def _encode(self, client: StreamProvider, image: ImageLike) -> Features:
        self._stream = await self._here(client)
        return await self._stream.encode(image)

    async def _tiles(self, client: StreamProvider, image: ImageLike, across: int) -> list[Features]:
        return await (await self._here(client)).tiles(image, across)

    async def _here(self, client: StreamProvider) -> streams.Stream:
        """The stream of this process, asked for on the client's own thread."""
        return client.stream(self._name, promise=self._promise)


class Region:
    """`Stream.region` without await."""

    def __init__(self, stream: Stream, name: str) -> None:
        self._client = stream._client
        self._here = stream._here
        self._name = name
        self._region = self._client._wait(self._find(self._client._here()))

    @property
    def box(self) -> Box | None:
        """What was cut out of the last frame: left, top, right and bottom."""
        return self._region.box

    @property
    def stats(self) -> ReuseStats:
        """As `Stream.stats`, of this region."""
        return self._region.stats

    def encode(self, image: ImageLike, box: tuple[float, float, float, float]) -> Features:
        """The features of what `box` has of `image`, an array or a Pillow picture."""
        return self._client._wait(self._encode(self._client._here(), image, box))

    async def _encode(
        self, client: StreamProvider, image: ImageLike, box: tuple[float, float, float, float]
    ) -> Features:
        self._region = await self._find(client)
        return await self._region.encode(image, box)

    async def _find(self, client: StreamProvider) -> regions.Region:
        """The region of this process."""
        return (await self._here(client)).region(self._name)


class Watch:
    """`Client.watch` without await."""

    def __init__(self, client: LoopRunner, watched: watches.Watch) -> None:
        self._client = client
        self._watched = watched

    @property
    def stats(self) -> ReuseStats:
        """How many frames there were, how many were reused, and how many checks found the promise broken."""
        return self._watched.stats

    @property
    def dropped(self) -> int:
        """Frames of a camera that passed while an earlier one was encoded."""
        return self._watched.dropped

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Frame:
        """The next frame, with the errors that the asynchronous one has."""
        if (frame := self._client._wait(self._next())) is None:
            raise StopIteration
        return frame

    async def _next(self) -> Frame | None:
        return await anext(self._watched, None)

    def close(self) -> None:
        """Let go of the source."""
        self._client._wait(self._close())

    async def _close(self) -> None:
        self._watched.close()
