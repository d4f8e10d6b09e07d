"""The options of a feature request, on any transport."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass

from ...common.transfer_progress import TransferProgress, follow_progress
from ...compat import aio
from ...protocol.errors import EdgeCacheError
from ...protocol.fences import Fence
from ...protocol.keys import EncoderIdentity, FeatureKey, QueryKey, SearchableKey
from ...protocol.namespaces import Namespace, storage_digest
from .results import LookupScope

# The default timeout is long enough for a slow device to load a large model and then encode.
TIMEOUT_S = 120.0


class RequestTimeout(EdgeCacheError):
    """A request did not finish within its timeout."""


@dataclass(frozen=True, slots=True)
class FeatureQuery:
    """The options of a feature request. `encoder` and `version` default to the node's own encoder."""

    encoder: str | None = None
    version: str | None = None
    scope: LookupScope = LookupScope.ANY
    min_fidelity: float = -1.0
    exact: bool = False
    """Whether features must equal the encoder's output bit for bit. This implies a `min_fidelity` of 1."""
    timeout_s: float = TIMEOUT_S
    wait_s: float | None = None
    """How long to wait for unresponsive nodes that may hold the features. None selects the default."""
    stream: str | None = None
    """The camera or client whose request sequence this request belongs to."""
    durable: bool = False
    """Whether to respond only once the write is durable on this node's disk."""
    namespace: Namespace | None = None
    reuse: float | None = None
    """The minimum cosine similarity at which another image's features may be returned. None disables reuse."""
    reused_from: bytes | None = None
    """When storing a link, the digest of the earlier image that it points to."""
    is_named: bool = False
    """Whether the path contains a custom name rather than a digest."""
    is_query: bool = False
    """Whether the image is only a search query."""
    fence: Fence | None = None
    since: int | None = None
    """For a fill, the highest stamp that the cluster had seen when its computation began."""
    is_default: bool = False
    """Whether `encoder` is only the client's default, so that unnamed features satisfy a read too."""
    is_bulk: bool = False
    """Whether the image may wait behind interactive ones."""
    model_s: float | None = None
    """How long the client would need to compute the features itself."""
    has_image: bool = False
    """Whether the client is on this machine, and uploads the image after a miss."""
    needed_by: float = math.inf
    """When the caller of an image will give up, in event loop time."""
    image_bytes: int = 0
    """The size of the image that the client uploads after a miss, if it would rather be refused before that."""
    caller: str = ""
    """Tells the callers at one address apart."""
    is_write: bool = False
    """Whether the request changes what it looks up, so that the node must not pick one of several encoders for it."""

    @property
    def has_timeout(self) -> bool:
        """Whether the client chose the timeout, even if it equals the default."""
        return self.timeout_s is not TIMEOUT_S

    def storage_digest(self, digest: bytes) -> bytes:
        """Return the digest under which an image is stored, which differs from `digest` inside a namespace."""
        return storage_digest(digest, self.namespace)

    def key(self, digest: bytes, encoder: EncoderIdentity) -> FeatureKey:
        """Return the key for new features. Only unnamed images outside a namespace are open to similarity search."""
        is_hidden = self.namespace is not None or self.is_named
        key_type = FeatureKey if is_hidden else QueryKey if self.is_query else SearchableKey
        return key_type(self.storage_digest(digest), encoder)


@asynccontextmanager
async def deadline(query: FeatureQuery) -> AsyncIterator[Callable[[], None]]:
    """Enforce the query's timeout on the enclosed block, and yield a function that restarts it.

    Transfers with members and the cloud restart a default timeout, which also lasts for as long as the caller has said
    that it waits. Raises `RequestTimeout` when it expires.
    """
    loop = asyncio.get_running_loop()
    progress = TransferProgress()
    restarted_at = loop.time()
    timeout_s = query.timeout_s
    if not query.has_timeout and query.needed_by < math.inf:
        timeout_s = max(timeout_s, query.needed_by - restarted_at)
    timer: asyncio.Handle

    def restart() -> None:
        nonlocal restarted_at
        restarted_at = loop.time()

    def check(since: float) -> None:
        nonlocal timer
        latest = restarted_at if query.has_timeout else max(restarted_at, progress.last_at())
        if latest > since:
            timer = loop.call_at(latest + timeout_s, check, latest)
        else:
            timeout.reschedule(loop.time())

    timer = loop.call_later(timeout_s, check, restarted_at)
    try:
        async with aio.timeout(None) as timeout:
            with follow_progress(progress.last_at), progress.collect():
                yield restart
    except TimeoutError:
        if not timeout.expired():
            raise
        raise RequestTimeout(f"the request timed out after {timeout_s * 1000:.0f} ms") from None
    finally:
        timer.cancel()
