"""Cache access for model integrations: lookups that time out before inference would finish, and background puts."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from multiprocessing.reduction import ForkingPickler
from typing import TYPE_CHECKING, Any, Final

from ...protocol.errors import EdgeCacheError, InvalidValue
from ...protocol.features import to_input_tensor
from ..sync import SyncClient
from ..tensors import convert_features
from .packing import CachedResult, PackedResult, PackingError, pack, unpack
from .saved_client import SavedClient
from .statistics import CacheStatistics

if TYPE_CHECKING:
    from torch import Tensor

    from ...protocol.features import Features
    from ...protocol.input_tensor import InputTensor

# Per request. This is enough to transfer the 64 MB that a 4-megapixel image may produce over poor Wi-Fi.
TIMEOUT_S: Final = 10.0
# Bounds the puts that are waiting for a slow node. Further puts are dropped.
PENDING_BYTES_MAX: Final = 256 * 1024 * 1024
PENDING_ENTRIES_MAX: Final = 1024
FIRST_PUT_WAIT_S: Final = 0.25

# The fetch timeout until this process has measured its vision tower.
FETCH_TIMEOUT_S: Final = 10.0
FETCH_TIMEOUT_MIN_S: Final = 0.25

NO_NODE: Final = "no node is responding"
_PUT_FAILED: Final = "failed to store an image's features"

_log = logging.getLogger(__name__)


class AdaptiveTimeout:
    """Limits a cache lookup to half the time that the vision tower would need. Instances are pickled with models."""

    def __init__(self) -> None:
        self._unit_s: float | None = None

    def record(self, size: int, seconds: float) -> None:
        """Record that inference took `seconds` for an input of `size`, in any consistent unit."""
        self._unit_s = seconds / max(1, size)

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

    def __init__(self, client: SyncClient | SavedClient | None, *, exact: bool) -> None:
        self.statistics = CacheStatistics()
        self._exact = exact
        self._may_defer = self._is_first_put = True
        self._is_responsive: bool | None = None
        self._pending: dict[tuple[bytes, str, str], PackedResult] = {}
        self._warned: set[str] = set()
        self._saved = client if isinstance(client, SavedClient) else None
        self._disabled_reason: str | None = None
        if isinstance(client, SavedClient):
            try:
                client = client.connect()
            except InvalidValue as error:
                self._disabled_reason = str(error)
                return
        self._client = SyncClient(timeout_s=TIMEOUT_S) if client is None else client
        self._request_thread = self._start_request(self._client.stats)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the configuration without secrets."""
        client = self._saved if self._disabled_reason else self._client
        return _unpickle, (SavedClient.from_client(client) if isinstance(client, SyncClient) else client, self._exact)

    def _reduce_for_worker(self) -> tuple[Any, ...]:
        """Pickle the configuration for `multiprocessing`, whose pipes may carry secrets."""
        return self.__reduce__() if self._disabled_reason else (_unpickle, (self._client, self._exact))

    def __deepcopy__(self, _: object) -> ModelCache:
        """Return `self`, so that copies of a model share their connections."""
        return self

    def probe_node(self) -> bool:
        """Return whether a node is responding, and start a background probe if not. Only the first call blocks."""
        if self._disabled_reason:
            self.statistics.record_bypass(self._disabled_reason)
            return False
        is_responsive = self._is_responsive
        if not is_responsive and not self._request_thread.is_alive():  # A fork also ends the first probe.
            self._request_thread = self._start_request(self._client.stats)
        if is_responsive is None:
            self._request_thread.join()
            is_responsive = self._is_responsive
        if not is_responsive:
            self.statistics.record_bypass(NO_NODE, warn=False)  # The failed request has logged its error.
        return bool(is_responsive)

    def load(
        self, digests: Sequence[bytes], encoder: str, version: str, timeout_s: float, device: object = None
    ) -> dict[bytes, CachedResult]:
        """Return the results saved by `store` that arrive within `timeout_s`. Unreadable entries are misses."""
        entries = {digest: entry for digest in digests if (entry := self._pending.get((digest, encoder, version)))}
        if remaining := [digest for digest in digests if digest not in entries]:
            for digest, features in self.get(remaining, encoder, version, timeout_s).items():
                entries[digest] = PackedResult(to_input_tensor(features), features.note)
        results = {}
        for digest, entry in entries.items():
            with suppress(PackingError):
                results[digest] = unpack(entry, device)
        return results

    def store(
        self, results: Mapping[bytes, object], encoder: str, version: str, compute_s: float, device: object = None
    ) -> None:
        """Copy nested `results`, which took `compute_s` each, and store them in the background like `put`."""
        try:
            entries = {digest: pack(CachedResult(value, compute_s), device) for digest, value in results.items()}
        except PackingError as error:
            self.statistics.record_bypass(str(error))
        else:
            self._start_puts(entries, encoder, version)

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
        try:
            packed = {digest: PackedResult(convert_features(features), note) for digest, features in entries.items()}
        except InvalidValue as error:
            self._warn_once(_PUT_FAILED, error)
        else:
            self._start_puts(packed, encoder, version)

    def _start_puts(self, entries: Mapping[bytes, PackedResult], encoder: str, version: str) -> None:
        if not self._is_responsive or not entries:
            return
        pending = [*self._pending.values(), *entries.values()]
        if sum(entry.nbytes for entry in pending) > PENDING_BYTES_MAX or len(self._pending) >= PENDING_ENTRIES_MAX:
            self.statistics.record_bypass("the results exceed the buffer for pending writes")
            return
        self._pending.update({(digest, encoder, version): entry for digest, entry in entries.items()})

        def send(deferred: bool) -> None:
            try:
                for digest, entry in entries.items():
                    exact = self._exact or entry.must_be_exact
                    features, note = entry
                    if not self._client.put(
                        digest, features, encoder=encoder, version=version, exact=exact, note=note,
                        fill=True, deferred=deferred,
                    ):  # fmt: skip
                        self._may_defer = False
            except (EdgeCacheError, RuntimeError) as error:
                self.statistics.record_bypass(_PUT_FAILED, warn=False)
                self._warn_once(_PUT_FAILED, error)
            finally:
                for digest in entries:
                    self._pending.pop((digest, encoder, version), None)

        # A background fill must lose to every put and delete, since any of them may be newer. Only a fill that the
        # caller waits for can refill such a key. Waiting for the first fill reveals an encoder that has been cleared.
        if self._may_defer:
            thread = threading.Thread(target=send, args=(True,), name="edgecache vlm put", daemon=False)
            thread.start()
            if self._is_first_put:
                self._is_first_put = False
                thread.join(FIRST_PUT_WAIT_S)
        if not self._may_defer:
            send(deferred=False)

    def _start_request(self, request: Callable[[], object]) -> threading.Thread:
        """Run `request` on a daemon thread that records whether the node responded, and return the thread."""

        def run() -> None:
            try:
                request()
                self._is_responsive = True
            except (EdgeCacheError, RuntimeError) as error:  # RuntimeError means that the client was closed.
                self._is_responsive = False
                self._warn_once("Bypassing the cache until a node responds", error)

        thread = threading.Thread(target=run, name="edgecache vlm get", daemon=True)
        thread.start()
        return thread

    def _warn_once(self, message: str, error: Exception) -> None:
        """Log `message` with `error`, unless that message has been logged before."""
        if message not in self._warned:
            self._warned.add(message)
            _log.warning("%s: %s", message, error)


def _unpickle(client: SyncClient | SavedClient | None, exact: bool) -> ModelCache:
    """Recreate a `ModelCache` from its pickled configuration."""
    return ModelCache(client, exact=exact)


ForkingPickler.register(ModelCache, ModelCache._reduce_for_worker)
