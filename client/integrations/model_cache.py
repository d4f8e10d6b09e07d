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
    from ...protocol.input_tensor import InputTensor

# Per request. This is enough to transfer the 64 MB that a 4-megapixel image may produce over poor Wi-Fi.
TIMEOUT_S: Final = 10.0
# Bounds the puts that are waiting for a slow node. Further puts are dropped.
PENDING_BYTES_MAX: Final = 256 * 1024 * 1024

# The fetch timeout until this process has measured its vision tower.
FETCH_TIMEOUT_S: Final = 10.0
FETCH_TIMEOUT_MIN_S: Final = 0.25

_log = logging.getLogger(__name__)


class AdaptiveTimeout:
    """Limits a cache lookup to half the time that the vision tower would need. Instances are pickled with models."""

    def __init__(self) -> None:
        self._unit_s: float | None = None

    def record(self, size: int, seconds: float) -> None:
        """Record that inference took `seconds` for an input of `size`, in any consistent unit."""
        self._unit_s = seconds / size

    def timeout_s(self, size: int) -> float:
        """Return the lookup timeout in seconds: half the predicted inference time, but at least `FETCH_TIMEOUT_MIN_S`.

        `size` has the same unit as in `record`. Before any measurement, the timeout is `FETCH_TIMEOUT_S`.
        """
        return FETCH_TIMEOUT_S if self._unit_s is None else max(FETCH_TIMEOUT_MIN_S, size * self._unit_s / 2)


class ModelCache:
    """Gets and stores one model's image features, treating node failures as misses.

    It starts probing for a node when it is created. An unresponsive node is probed again in the background on each
    call, and callers do not wait for it until it has responded.
    """

    def __init__(self, client: SyncClient | None, *, exact: bool) -> None:
        self._user_client, self._exact = client, exact
        self._client = SyncClient(timeout_s=TIMEOUT_S) if client is None else client
        self._is_responsive: bool | None = None
        self._pending_bytes = 0
        self._warned: set[str] = set()
        self._request_thread = self._start_request(self._client.stats)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle only the configuration, so that another process opens its own connections."""
        return _unpickle, (self._user_client, self._exact)

    def __deepcopy__(self, _: object) -> ModelCache:
        """Return `self`, so that copies of a model share their connections."""
        return self

    def probe_node(self) -> bool:
        """Return whether a node is responding, and start a background probe if not. Only the first call blocks."""
        if self._is_responsive is None:
            self._request_thread.join()
        elif not self._is_responsive and not self._request_thread.is_alive():
            self._request_thread = self._start_request(self._client.stats)
        return bool(self._is_responsive)

    def get(self, digests: Sequence[bytes], encoder: str, version: str, timeout_s: float) -> dict[bytes, Features]:
        """Return the cached features that arrive within `timeout_s`, by digest."""
        found: dict[bytes, Features] = {}
        deadline = time.monotonic() + timeout_s

        def fetch() -> None:
            for digest in digests:
                features = self._client.get(digest, encoder=encoder, version=version, exact=self._exact)
                if features is not None:
                    found[digest] = features
                if time.monotonic() > deadline:
                    break

        thread = self._request_thread = self._start_request(fetch)  # Another calling thread may replace the attribute.
        thread.join(timeout_s)
        return found.copy()

    def put(
        self, entries: Mapping[bytes, Tensor | InputTensor], encoder: str, version: str, note: Mapping[str, str]
    ) -> None:
        """Store `entries` on a background thread, which the process waits for at exit.

        The entries are dropped if the node is unresponsive or `PENDING_BYTES_MAX` would be exceeded.
        """
        size = sum(features.nbytes for features in entries.values())
        if not self._is_responsive or self._pending_bytes + size > PENDING_BYTES_MAX:
            return
        self._pending_bytes += size

        def store() -> None:
            try:
                for digest, features in entries.items():
                    self._client.put(
                        digest, features, encoder=encoder, version=version, exact=self._exact, note=note, fill=True
                    )
            except (EdgeCacheError, RuntimeError) as error:
                self._warn_once("failed to store an image's features", error)
            finally:
                self._pending_bytes -= size

        threading.Thread(target=store, name="edgecache vlm put").start()

    def _start_request(self, request: Callable[[], object]) -> threading.Thread:
        """Run `request` on a daemon thread that records whether the node responded, and return the thread."""

        def run() -> None:
            try:
                request()
                self._is_responsive = True
            except (EdgeCacheError, RuntimeError) as error:  # RuntimeError means that the client was closed.
                self._is_responsive = False
                self._warn_once("the vision tower runs for every image until a node responds", error)

        thread = threading.Thread(target=run, name="edgecache vlm get", daemon=True)
        thread.start()
        return thread

    def _warn_once(self, message: str, error: Exception) -> None:
        """Log `message` with `error`, unless that message has been logged before."""
        if message not in self._warned:
            self._warned.add(message)
            _log.warning("%s: %s", message, error)


def _unpickle(client: SyncClient | None, exact: bool) -> ModelCache:
    """Recreate a `ModelCache` from its pickled configuration."""
    return ModelCache(client, exact=exact)
