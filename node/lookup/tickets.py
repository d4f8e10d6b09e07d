"""Says who waits for an image, and for how long."""

from __future__ import annotations

import math
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol
from zlib import crc32

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager


class Abandoned(Exception):
    """Ends the attempt to encode an image whose last caller has left, which releases its lease and its worker."""


class Callers:
    """The requests that share one lookup, each given by the time at which it needs the result."""

    def __init__(self) -> None:
        self._deadlines: list[float] = []
        self._joins = 0
        self._listeners: list[Callable[[], None]] = []
        self.needed_by = math.inf
        """The deadline of the most patient caller, or else of the last one that left."""
        self.have_left = False

    def is_first_alone(self) -> bool:
        """Return whether the first caller still waits, and no other has joined it."""
        return self._joins <= 1 and not self.have_left

    def join(self, needed_by: float) -> None:
        self._joins += 1
        self._deadlines.append(needed_by)
        self._update()

    def leave(self, needed_by: float) -> None:
        """Remove a caller that has given up."""
        self._deadlines.remove(needed_by)
        self._update()

    @contextmanager
    def watch(self, listener: Callable[[], None]) -> Iterator[None]:
        """Call `listener` whenever a caller joins or leaves during this block."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    def _update(self) -> None:
        self.needed_by = max(self._deadlines, default=self.needed_by)
        self.have_left = not self._deadlines
        for listener in self._listeners:
            listener()


class ImageMemory(Protocol):
    """The memory budget in which an image was received."""

    def charge_until(self, task: asyncio.Future[Any], size: int) -> None:
        """Count `size` bytes that have outlived their request until `task` ends."""

    def reclaimable(self, reclaim: Callable[[], bool]) -> AbstractContextManager[None]:
        """Call `reclaim` if a request lacks memory during this block. It returns whether it has dropped an image."""


class Ticket(NamedTuple):
    """The priority, sender and deadlines of an encode request. Times are those of the event loop."""

    is_bulk: bool = False
    sender: str = ""
    """The ID of the delegating node, or empty for a request that bypassed the delegator."""
    expires_at: float | None = None
    """When to cancel the encode, even if it has started."""
    needed_by: float = math.inf
    """When the caller will give up, if it has said so. This affects only queueing."""
    camera: int = 0
    """A hash of the client or stream that sent the image, by which an overloaded encoder shares its time."""
    memory: ImageMemory | None = None
    callers: Callers | None = None
    """Everyone who shares the lookup of an interactive image."""
    draw: float | None = None
    """The tiebreaker of an announced image. If it had to win two draws, the first camera to send would be favored."""
    image_digest: bytes = b""
    """The image's SHA-256, if this node has computed it. In a namespace, it differs from the digest in the key."""


INTERACTIVE = Ticket()


def hash_camera(name: str | None) -> int:
    """Return `Ticket.camera` for the name of a caller or a stream."""
    return crc32(ascii(name).encode())
