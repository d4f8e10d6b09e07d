"""Cache access for model integrations: lookups that time out before inference would finish, and background puts."""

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

# Per request. This is enough to transfer the 64 MB that a 4-megapixel image may produce over poor Wi-Fi.
TIMEOUT_S: Final = 10.0
# Bounds the puts that are waiting for a slow node. Further puts are dropped.
WAITING_BYTES_MAX: Final = 256 * 1024 * 1024

# The fetch timeout until this process has measured its vision tower.
PATIENCE_S: Final = 10.0
PATIENCE_MIN_S: Final = 0.25

_log = logging.getLogger(__name__)


class Patience:
    """Limits a cache lookup to half the time that the vision tower would need. Instances are pickled with models."""

    def __init__(self) -> None:
        self._unit_s: float | None = None

    def learn(self, size: int, seconds: float) -> None:
        """Record that inference took `seconds` for an input of `size`, in any consistent unit."""
        self._unit_s = seconds / size

    def seconds(self, size: int) -> float:
        """Return the lookup timeout in seconds for an input of `size`."""
        return PATIENCE_S if self._unit_s is None else max(PATIENCE_MIN_S, size * self._unit_s / 2)


class Sharing:
    """Gets and stores one model's image features, treating node failures as misses.

    It starts probing for a node when it is created. An unresponsive node is probed again in the background on each
    call, and callers do not wait for it until it has responded.
    """

    def __init__(self, client: SyncClient | None, *, exact: bool) -> None:
        self._given, self._exact = client, exact
        self._client = SyncClient(timeout_s=TIMEOUT_S) if client is None else client
        self._is_answered: bool | None = None
        self._waiting_bytes = 0
        self._warned: set[str] = set()
        self._asking = self._ask(self._client.stats)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the configuration, so that another process opens its own connections."""
        return _again, (self._given, self._exact)

    def __deepcopy__(self, _: object) -> Sharing:
        """Return `self`, so that copies of a model share their connections."""
        return self

    def is_there(self) -> bool:
        """Return whether a node is responding, and start a background probe if not. Only the first call blocks."""
        if self._is_answered is None:
            self._asking.join()
        elif not self._is_answered and not self._asking.is_alive():
            self._asking = self._ask(self._client.stats)
        return bool(self._is_answered)

    def get(self, digests: Sequence[bytes], encoder: str, version: str, patience_s: float) -> dict[bytes, Features]:
        """Return the cached features that arrive within `timeout_s`, by digest."""
        found: dict[bytes, Features] = {}
        deadline = time.monotonic() + patience_s

        def fetch() -> None:
            for digest in digests:
                features = self._client.get(digest, encoder=encoder, version=version, exact=self._exact)
                if features is not None:
                    found[digest] = features
                if time.monotonic() > deadline:
                    break

        thread = self._asking = self._ask(fetch)  # Another calling thread may replace the attribute.
        thread.join(patience_s)
        return found.copy()

    def put(self, made: Mapping[bytes, Tensor | Given], encoder: str, version: str, note: Mapping[str, str]) -> None:
        """Store `entries` on a background thread, which the process waits for at exit.

        The entries are dropped if the node is unresponsive or `PENDING_BYTES_MAX` would be exceeded.
        """
        size = sum(features.nbytes for features in made.values())
        if not self._is_answered or self._waiting_bytes + size > WAITING_BYTES_MAX:
            return
        self._waiting_bytes += size

        def store() -> None:
            try:
                for digest, features in made.items():
                    self._client.put(
                        digest, features, encoder=encoder, version=version, exact=self._exact, note=note, fill=True
                    )
            except (EdgeCacheError, RuntimeError) as error:
                self._warn("failed to store an image's features", error)
            finally:
                self._waiting_bytes -= size

        threading.Thread(target=store, name="edgecache vlm put").start()

    def _ask(self, question: Callable[[], object]) -> threading.Thread:
        """Run `request` on a daemon thread that records whether the node responded, and return the thread."""

        def run() -> None:
            try:
                question()
                self._is_answered = True
            except (EdgeCacheError, RuntimeError) as error:  # RuntimeError means that the client was closed.
                self._is_answered = False
                self._warn("the vision tower runs for every image until a node responds", error)

        thread = threading.Thread(target=run, name="edgecache vlm get", daemon=True)
        thread.start()
        return thread

    def _warn(self, what: str, error: Exception) -> None:
        """Log `message` with `error`, unless that message has been logged before."""
        if what not in self._warned:
            self._warned.add(what)
            _log.warning("%s: %s", what, error)


def _again(client: SyncClient | None, exact: bool) -> Sharing:
    """Recreate a `ModelCache` from its pickled configuration."""
    return Sharing(client, exact=exact)
