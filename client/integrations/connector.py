"""vLLM's encoder-cache connector: engines on several devices encode each picture once.

vLLM makes two of them: one in the scheduler's process and one in each worker's. A worker that lacks what the scheduler
has promised ends the whole engine. So the scheduler's fetches features itself, while vLLM defers the request, promises
only what it holds, and sends that along with the step.
"""

from __future__ import annotations

import hashlib
import logging
import time
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

import torch

from ...protocol.errors import InvalidValue
from ..sync import SyncClient
from .checkpoint import version_of
from .sharing import TIMEOUT_S, Sharing
from .tower import Unnameable, digest_of

try:
    import vllm
    from vllm.distributed.ec_transfer.ec_connector.base import ECConnectorBase, ECConnectorMetadata, ECConnectorRole
except ImportError as error:
    raise ImportError(f"edgecache.vllm_connector needs vLLM 0.24 or later: {error}") from None
if not hasattr(ECConnectorBase, "ensure_cache_available"):
    raise ImportError(f"edgecache.vllm_connector needs vLLM 0.24 or later; this is {vllm.__version__}")

if TYPE_CHECKING:
    from torch import Tensor

# How long a request waits for nodes before this engine knows how long encoding takes. Then half of that.
PATIENCE_S: Final = 1.0
PATIENCE_MAX_S: Final = 10.0

_OPTIONS: Final = {"url", "token", "cluster_key", "namespace", "exact"}

_log = logging.getLogger(__name__)


@dataclass
class Step(ECConnectorMetadata):  # type: ignore[misc]
    """What the scheduler sends to the workers with each step, by vLLM's own names of pictures."""

    load: dict[str, Tensor] = field(default_factory=dict)
    keep: dict[str, bytes] = field(default_factory=dict)
    """Under which digest to keep what is encoded in this step."""
    encoder: str = ""
    version: str = ""


@dataclass
class _Fetch:
    until: float
    digest: bytes = b""
    found: Future[Tensor | None] = field(default_factory=Future)


class EdgecacheConnector(ECConnectorBase):  # type: ignore[misc]
    """`ec_connector_extra_config` may have `url`, `token`, `cluster_key` and `namespace` of a client, and `exact`."""

    def __init__(self, vllm_config: Any, role: Any) -> None:
        super().__init__(vllm_config, role)
        options = dict(vllm_config.ec_transfer_config.ec_connector_extra_config)
        if unknown := options.keys() - _OPTIONS:
            raise InvalidValue(
                f"ec_connector_extra_config {sorted(unknown)[0]!a}: there are {', '.join(sorted(_OPTIONS))}"
            )
        exact = bool(options.pop("exact", True))
        self._sharing = Sharing(SyncClient(timeout_s=TIMEOUT_S, **options), exact=exact)
        self._encoder = f"vllm:{vllm_config.model_config.hf_config.model_type}"
        self._version = ""
        if role is ECConnectorRole.SCHEDULER:
            try:
                self._version = version_of(vllm_config, vllm.__version__)
            except Unnameable as reason:
                _log.warning("the vision tower runs for every picture: %s", reason)
        self._threads = ThreadPoolExecutor(4, "edgecache vllm")
        self._fetches: dict[str, _Fetch] = {}
        self._promised: dict[str, Tensor] = {}
        self._in_worker: set[str] = set()
        self._step = Step()
        self._encoded = 0  # tokens of pictures that this step encodes
        self._before = (0.0, 0)  # when the last step began, and how many it encoded
        self._token_s: float | None = None  # what a step takes for each of them

    # -- the scheduler's: it never waits -------------------------------------------------------------------------

    def ensure_cache_available(self, request: Any, num_computed_tokens: int) -> bool:
        """False defers the request, and vLLM asks again at its next step."""
        is_pending = False
        for feature in request.mm_features if self._version else ():
            place, name = feature.mm_position, feature.identifier
            if place.offset + place.length <= num_computed_tokens or name in self._in_worker or not _is_known(feature):
                continue
            if (fetch := self._fetches.get(name)) is None:
                patience_s = self._patience_s(place.get_num_embeds())
                fetch = self._fetches[name] = _Fetch(time.monotonic() + patience_s)
                fetch.found = self._threads.submit(self._fetch, fetch, feature, patience_s)
            is_pending |= not fetch.found.done() and time.monotonic() < fetch.until
        return not is_pending

    def has_cache_item(self, identifier: str) -> bool:
        """True is a promise."""
        self._promised.pop(identifier, None)
        fetch = self._fetches.get(identifier)
        features = fetch.found.result() if fetch is not None and fetch.found.done() else None
        if features is None or not self.is_consumer:
            return False
        self._promised[identifier] = features
        return True

    def update_state_after_alloc(self, request: Any, index: int) -> None:
        """The workers will load this picture, if it was promised, or encode it."""
        feature = request.mm_features[index]
        name = feature.identifier
        self._in_worker.add(name)
        fetch = self._fetches.pop(name, None)
        if (promised := self._promised.pop(name, None)) is not None:
            self._step.load[name] = promised
            return
        self._encoded += feature.mm_position.get_num_embeds()
        if fetch is not None and fetch.digest:
            self._step.keep[name] = fetch.digest

    def build_connector_meta(self, scheduler_output: Any) -> Step:
        """What the workers are told in this step."""
        self._in_worker.difference_update(scheduler_output.free_encoder_mm_hashes)
        now, (since, encoded) = time.monotonic(), self._before
        if encoded:  # the shortest, since an engine may have been idle between two steps
            self._token_s = min((now - since) / encoded, self._token_s or PATIENCE_MAX_S)
        self._before, self._encoded = (now, self._encoded), 0
        step, self._step = self._step, Step()
        step.encoder, step.version = self._encoder, self._version
        return step

    def request_finished(self, request: Any) -> tuple[bool, None]:
        """Forget what was fetched for a request that was given up before its turn."""
        for feature in request.mm_features:
            self._fetches.pop(feature.identifier, None)
        return False, None

    def _patience_s(self, tokens: int) -> float:
        return PATIENCE_S if self._token_s is None else min(PATIENCE_MAX_S, tokens * self._token_s / 2)

    def _fetch(self, fetch: _Fetch, feature: Any, patience_s: float) -> Tensor | None:
        """On a thread: None also for whatever goes wrong, and for another shape than vLLM expects."""
        try:
            # vLLM's own name of a picture depends on the model's path and on how the picture came. The pixels do not.
            whole = hashlib.sha256()
            for name, value in sorted(feature.data.get_data().items()):
                whole.update(
                    name.encode() + (digest_of(value) if isinstance(value, torch.Tensor) else str(value).encode())
                )
            digest = fetch.digest = whole.digest()
            if not self._sharing.is_there():
                return None
            found = self._sharing.get([digest], self._encoder, self._version, patience_s).get(digest)
            if found is None:
                return None
            features = found.tensor
            widths = getattr(self._vllm_config.ec_transfer_config, "mm_encoder_output_widths", {})
            expected = (feature.mm_position.get_num_embeds(), widths.get(feature.modality, features.shape[1]))
            return features if features.shape == expected else None
        except Exception:  # it would end the engine
            _log.exception("a picture's features cannot be fetched")
            return None

    # -- the workers' ----------------------------------------------------------------------------------------------

    def start_load_caches(self, encoder_cache: dict[str, Tensor], **kwargs: Any) -> None:
        """Put what the scheduler sent where the model looks for it."""
        from vllm.platforms import current_platform

        for name, features in self._get_connector_metadata().load.items():
            encoder_cache[name] = features.to(current_platform.device_type, self._vllm_config.model_config.dtype)

    def save_caches(self, encoder_cache: dict[str, Tensor], mm_hash: str, **kwargs: Any) -> None:
        """Hand over what was encoded. All workers have the same, so the first one does."""
        step = self._get_connector_metadata()
        digest = step.keep.get(mm_hash)
        if self.is_producer and digest is not None and self._vllm_config.parallel_config.rank == 0:
            made = encoder_cache[mm_hash].detach().to("cpu", copy=True)
            self._sharing.put({digest: made}, step.encoder, step.version, {})

    def shutdown(self) -> None:
        """End the threads that fetch."""
        self._threads.shutdown(wait=False, cancel_futures=True)


def _is_known(feature: Any) -> bool:
    """Not so: a video, a tower with a LoRA adapter, and an address in shared memory in place of the pixels."""
    if feature.modality != "image" or feature.data is None or feature.identifier != feature.mm_hash:
        return False
    return any(name.startswith("pixel_values") for name in feature.data.get_data())
