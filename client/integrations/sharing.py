"""Gets features from nodes as long as that is sooner than making them, and hands over what was made."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final

from ...protocol.errors import EdgeCacheError
from ..sync import SyncClient

if TYPE_CHECKING:
    from torch import Tensor

    from ...protocol.features import Features
    from ...protocol.given import Given

# For each answer. 64 MB, which 4 megapixels may take, come in that time over a poor Wi-Fi.
TIMEOUT_S: Final = 10.0
# Features of pictures that a slow node has not taken yet: beyond it, further ones are not handed over.
WAITING_BYTES_MAX: Final = 256 * 1024 * 1024

# How long to wait for features before this process knows how long its vision tower takes.
PATIENCE_S: Final = 10.0
PATIENCE_MIN_S: Final = 0.25

_log = logging.getLogger(__name__)


class Patience:
    """How long to wait for features: half of what the vision tower would take for them."""

    def __init__(self) -> None:
        self._unit_s: float | None = None

    def learn(self, size: int, seconds: float) -> None:
        """The tower took so long for pictures of this size, in any unit."""
        self._unit_s = seconds / size

    def seconds(self, size: int) -> float:
        """How long to wait for features of pictures of this size."""
        return PATIENCE_S if self._unit_s is None else max(PATIENCE_MIN_S, size * self._unit_s / 2)


class Sharing:
    """Features of one model's pictures, in the cluster.

    It looks for a node from the beginning. One that does not answer is asked again at each call, and not waited for
    until it has answered.
    """

    def __init__(self, client: SyncClient | None, *, exact: bool) -> None:
        self._given, self._exact = client, exact
        self._client = SyncClient(timeout_s=TIMEOUT_S) if client is None else client
        self._is_answered: bool | None = None
        self._waiting_bytes = 0
        self._warned: set[str] = set()
        self._asking = self._ask(self._client.stats)

    def __reduce__(self) -> tuple[Any, ...]:
        """A model in another process has connections of its own."""
        return _again, (self._given, self._exact)

    def __deepcopy__(self, _: object) -> Sharing:
        """A copy of the model has the same ones."""
        return self

    def is_there(self) -> bool:
        """Whether a node answers. Only the first call waits until one is found, or none."""
        if self._is_answered is None:
            self._asking.join()
        elif not self._is_answered and not self._asking.is_alive():
            self._asking = self._ask(self._client.stats)
        return bool(self._is_answered)

    def get(self, digests: Sequence[bytes], encoder: str, version: str, patience_s: float) -> dict[bytes, Features]:
        """What nodes have of `digests`, as far as it comes within `patience_s`."""
        found: dict[bytes, Features] = {}
        until = time.monotonic() + patience_s

        def ask() -> None:
            for digest in digests:
                features = self._client.get(digest, encoder=encoder, version=version, exact=self._exact)
                if features is not None:
                    found[digest] = features
                if time.monotonic() > until:
                    break

        asking = self._asking = self._ask(ask)  # another thread of the caller's may ask meanwhile
        asking.join(patience_s)
        return found.copy()

    def put(self, made: Mapping[bytes, Tensor | Given], encoder: str, version: str, note: Mapping[str, str]) -> None:
        """Hand `made` over, behind the caller's back. A program that ends waits for it."""
        size = sum(features.nbytes for features in made.values())
        if not self._is_answered or self._waiting_bytes + size > WAITING_BYTES_MAX:
            return
        self._waiting_bytes += size

        def hand_over() -> None:
            try:
                for digest, features in made.items():
                    self._client.put(
                        digest, features, encoder=encoder, version=version, exact=self._exact, note=note, fill=True
                    )
            except (EdgeCacheError, RuntimeError) as error:
                self._warn("a picture's features are not kept", error)
            finally:
                self._waiting_bytes -= size

        threading.Thread(target=hand_over, name="edgecache vlm put").start()

    def _ask(self, question: Callable[[], object]) -> threading.Thread:
        """Ask on a thread that nobody has to wait for, neither the caller nor a program that ends."""

        def ask() -> None:
            try:
                question()
                self._is_answered = True
            except (EdgeCacheError, RuntimeError) as error:  # a RuntimeError: the caller has closed the client
                self._is_answered = False
                self._warn("the vision tower runs for every picture until a node answers", error)

        thread = threading.Thread(target=ask, name="edgecache vlm get", daemon=True)
        thread.start()
        return thread

    def _warn(self, what: str, error: Exception) -> None:
        if what not in self._warned:
            self._warned.add(what)
            _log.warning("%s: %s", what, error)


def _again(client: SyncClient | None, exact: bool) -> Sharing:
    return Sharing(client, exact=exact)
