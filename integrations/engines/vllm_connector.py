"""An encoder-cache connector that lets vLLM engines on several devices encode each image only once.

vLLM creates one connector in the scheduler and one in each worker. The engine crashes if a worker lacks features that
the scheduler reported as cached. The scheduler's connector therefore fetches the features itself while vLLM defers the
request, reports only those it holds, and sends them to the workers with the step.
"""

from __future__ import annotations

import logging
import time
import weakref
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from ...client.call_keys.hashing import Unhashable, hash_value, sort_keys
from ...client.read_through.lookup_budget import LookupBudget
from ...client.sync import SyncClient
from ...protocol.errors import InvalidValue
from ..model_cache import TIMEOUT_S, ModelCache
from .vllm_checkpoint import fingerprint_checkpoint

try:
    import vllm
    from vllm.distributed.ec_transfer.ec_connector.base import ECConnectorBase, ECConnectorMetadata, ECConnectorRole
except ImportError as error:
    raise ImportError(f"edgecache.vllm_connector needs vLLM 0.24 or later: {error}") from None
if not hasattr(ECConnectorBase, "ensure_cache_available"):
    raise ImportError(f"edgecache.vllm_connector needs vLLM 0.24 or later; this is {vllm.__version__}")

if TYPE_CHECKING:
    from torch import Tensor

# The fetch timeout until the engine has measured its encoding time. After that, it is half of the encoding time.
FETCH_TIMEOUT_S: Final = 1.0
FETCH_TIMEOUT_MAX_S: Final = 10.0

_OPTIONS: Final = {"url", "token", "cluster_key", "namespace", "exact"}

_log = logging.getLogger(__name__)


@dataclass
class StepMetadata(ECConnectorMetadata):  # type: ignore[misc]
    """The metadata that the scheduler sends to the workers with each step, keyed by vLLM's image identifiers."""

    load: dict[str, Tensor] = field(default_factory=dict)
    keep: dict[str, bytes] = field(default_factory=dict)
    """The digest under which to store each image that is encoded in this step."""
    encoder: str = ""
    version: str = ""


@dataclass
class _Fetch:
    """A background lookup of one image's features."""

    deadline: float
    digest: bytes = b""
    future: Future[Tensor | None] = field(default_factory=Future)


class EdgecacheConnector(ECConnectorBase):  # type: ignore[misc]
    """Shares vLLM's encoder outputs through edgecache.

    `ec_connector_extra_config` accepts `exact` and the client options `url`, `token`, `cluster_key` and `namespace`.
    """

    def __init__(self, vllm_config: Any, role: Any) -> None:
        super().__init__(vllm_config, role)
        options = dict(vllm_config.ec_transfer_config.ec_connector_extra_config)
        if unknown := options.keys() - _OPTIONS:
            raise InvalidValue(
                f"ec_connector_extra_config {sorted(unknown)[0]!a}: expected one of {', '.join(sorted(_OPTIONS))}"
            )
        exact = bool(options.pop("exact", True))
        self._cache = ModelCache(SyncClient(timeout_s=TIMEOUT_S, **options), exact=exact, autostart=False)
        self._encoder = f"vllm:{vllm_config.model_config.hf_config.model_type}"
        self._version = ""
        if role is ECConnectorRole.SCHEDULER:
            try:
                self._version = fingerprint_checkpoint(vllm_config, vllm.__version__)
            except (OSError, Unhashable) as reason:
                _log.warning("the vision tower runs for every image: %s", reason)
            if not hasattr(ECConnectorBase, "reset"):
                _forward_resets(self)
        self._threads = ThreadPoolExecutor(4, "edgecache vllm")
        self._fetches: dict[str, _Fetch] = {}
        self._reserved: dict[str, Tensor] = {}
        self._in_worker: set[str] = set()
        self._step = StepMetadata()
        self._encoded_tokens = 0  # Image tokens encoded in this step.
        self._previous_step = (0.0, 0)  # The previous step's start time and encoded tokens.
        self._token_s: float | None = None  # Encoding time per token.

    def reset(self) -> None:
        """Stop sharing features, because vLLM resets its encoder cache when it has loaded new weights."""
        if self._version:
            _log.warning("vLLM reset its encoder cache, so its weights may have changed; restart it to share features")
        self._version = ""
        self._fetches.clear()
        self._step.keep.clear()

    # Scheduler side. These methods never block.

    def ensure_cache_available(self, request: Any, num_computed_tokens: int) -> bool:
        """Start fetching the request's image features, and return whether all fetches have finished or timed out.

        If this returns False, vLLM defers the request and calls again at its next step.
        """
        is_pending = False
        for feature in request.mm_features if self._version else ():
            position, name = feature.mm_position, feature.identifier
            if (
                position.offset + position.length <= num_computed_tokens
                or name in self._in_worker
                or not _is_cacheable(feature)
            ):
                continue
            if (fetch := self._fetches.get(name)) is None:
                timeout_s = self._fetch_timeout_s(position.get_num_embeds())
                fetch = self._fetches[name] = _Fetch(time.monotonic() + timeout_s)
                fetch.future = self._threads.submit(self._fetch, fetch, feature, timeout_s)
            is_pending |= not fetch.future.done() and time.monotonic() < fetch.deadline
        return not is_pending

    def has_cache_item(self, identifier: str) -> bool:
        """Return whether the image's features have been fetched. If so, reserve them for delivery to the workers."""
        self._reserved.pop(identifier, None)
        fetch = self._fetches.get(identifier)
        features = fetch.future.result() if fetch is not None and fetch.future.done() else None
        if features is None or not self.is_consumer:
            return False
        self._reserved[identifier] = features
        return True

    def update_state_after_alloc(self, request: Any, index: int) -> None:
        """Schedule the request's image at `index` to be loaded from reserved features, or else encoded and stored."""
        feature = request.mm_features[index]
        name = feature.identifier
        self._in_worker.add(name)
        fetch = self._fetches.pop(name, None)
        if (reserved := self._reserved.pop(name, None)) is not None:
            self._step.load[name] = reserved
            return
        self._encoded_tokens += feature.mm_position.get_num_embeds()
        if fetch is not None and fetch.digest:
            self._step.keep[name] = fetch.digest

    def build_connector_meta(self, scheduler_output: Any) -> StepMetadata:
        """Return this step's metadata for the workers and update the estimate of the encoding time."""
        self._in_worker.difference_update(scheduler_output.free_encoder_mm_hashes)
        now, (since, encoded) = time.monotonic(), self._previous_step
        if encoded:  # Use the minimum, because the engine may have been idle between steps.
            self._token_s = min((now - since) / encoded, self._token_s or FETCH_TIMEOUT_MAX_S)
        self._previous_step, self._encoded_tokens = (now, self._encoded_tokens), 0
        step, self._step = self._step, StepMetadata()
        step.encoder, step.version = self._encoder, self._version
        return step

    def request_finished(self, request: Any) -> tuple[bool, None]:
        """Discard any features fetched for a request that was aborted before it was scheduled."""
        for feature in request.mm_features:
            self._fetches.pop(feature.identifier, None)
        return False, None

    def _fetch_timeout_s(self, tokens: int) -> float:
        """Return how many seconds to wait for the cached features of an image with this many tokens."""
        return FETCH_TIMEOUT_S if self._token_s is None else min(FETCH_TIMEOUT_MAX_S, tokens * self._token_s / 2)

    def _fetch(self, fetch: _Fetch, feature: Any, timeout_s: float) -> Tensor | None:
        """Hash an image and fetch its features on a worker thread. Return None on a miss, error or shape mismatch."""
        try:
            # Hash the pixels, because vLLM's identifier depends on the model's path and on how the image was sent.
            digest = fetch.digest = hash_value(sort_keys(dict(feature.data.get_data())))
            if not self._cache.probe_node():
                return None
            found = self._cache.get([digest], self._encoder, self._version, LookupBudget(timeout_s)).get(digest)
            if found is None:
                return None
            features = found.tensor
            widths = getattr(self._vllm_config.ec_transfer_config, "mm_encoder_output_widths", {})
            expected = (feature.mm_position.get_num_embeds(), widths.get(feature.modality, features.shape[1]))
            return features if features.shape == expected else None
        except Unhashable as reason:
            self._cache.statistics.record_bypass(str(reason))
            return None
        except Exception:  # An exception would crash the engine.
            _log.exception("failed to fetch an image's features")
            return None

    # Worker side.

    def start_load_caches(self, encoder_cache: dict[str, Tensor], **kwargs: Any) -> None:
        """Copy the features sent by the scheduler into vLLM's `encoder_cache`, on the model's device."""
        from vllm.platforms import current_platform

        for name, features in self._get_connector_metadata().load.items():
            encoder_cache[name] = features.to(current_platform.device_type, self._vllm_config.model_config.dtype)

    def save_caches(self, encoder_cache: dict[str, Tensor], mm_hash: str, **kwargs: Any) -> None:
        """Store newly encoded features in the cluster. Only rank 0 does so, since all workers have the same result."""
        step = self._get_connector_metadata()
        digest = step.keep.get(mm_hash)
        if self.is_producer and digest is not None and self._vllm_config.parallel_config.rank == 0:
            features = encoder_cache[mm_hash].detach().to("cpu", copy=True)
            self._cache.put({digest: features}, step.encoder, step.version, {})

    def shutdown(self) -> None:
        """Cancel pending fetches and shut down the thread pool without waiting."""
        self._threads.shutdown(wait=False, cancel_futures=True)


def _forward_resets(connector: EdgecacheConnector) -> None:
    """Call `connector.reset` when the scheduler resets its encoder cache, which vLLM 0.32 does not do itself."""
    from vllm.v1.core.encoder_cache_manager import EncoderCacheManager

    original, reference = EncoderCacheManager.reset, weakref.ref(connector)

    def reset(manager: Any) -> None:
        if (alive := reference()) is not None:
            alive.reset()
        original(manager)

    EncoderCacheManager.reset = reset


def _is_cacheable(feature: Any) -> bool:
    """Return whether a vLLM input is a cacheable image.

    Videos, inputs for a tower with a LoRA adapter and shared-memory handles in place of pixels are not cacheable.
    """
    if feature.modality != "image" or feature.data is None or feature.identifier != feature.mm_hash:
        return False
    return any(name.startswith("pixel_values") for name in feature.data.get_data())
