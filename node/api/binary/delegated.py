"""Encodes images on behalf of other members, with limited concurrency and lower priority than local requests."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from ....common.tasks import offload_if_large
from ....compat import aio
from ....protocol import messages
from ....protocol.encode_errors import error_to_message
from ....protocol.errors import EdgeCacheError, EncoderUnavailable, RemoteProtocolError
from ....protocol.features import Source
from ....protocol.keys import DIGEST_BYTES, FeatureKey, QueryKey, SearchableKey, TextKey, digest_of
from ....protocol.texts import is_text
from ...lookup.results import LookupOptions, Requester
from ...peers.deadline import Deadline

if TYPE_CHECKING:
    from ....common.stats import Stats
    from ....protocol.keys import EncoderIdentity
    from ...lookup.encoder_queue import EncoderQueue
    from ...lookup.lookup import Lookup
    from ...lookup.results import FoundFeatures
    from ...validity.versions.versions import Versions

# Limits on the number of delegated images per encoder and on their total size, including queued ones. A single image
# may be as large as over HTTP.
IMAGES_MAX = 16
IMAGES_BYTES_MAX = 256 * 1024 * 1024
# One delegated image is encoded while a second is queued, which keeps the encoder busy. A local request therefore waits
# for at most two delegated images.
ENCODING_MAX = 2
BUSY_RETRY_S = 0.1


@dataclass(slots=True)
class _Backlog:
    """The delegated images of one encoder."""

    count: int = 0
    slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(ENCODING_MAX))


class DelegationHandler:
    """Admits and encodes the images that other members delegate to this node."""

    def __init__(
        self,
        lookup: Lookup,
        *,
        versions: Versions,
        find_queue: Callable[[bytes], EncoderQueue | None],
        stats: Stats,
        now: Callable[[], float],
        bytes_max: int = IMAGES_BYTES_MAX,
    ) -> None:
        self._lookup = lookup
        self._versions = versions
        self._find_queue = find_queue
        self._stats = stats
        self._now = now
        self._bytes_left = bytes_max
        self._backlogs: defaultdict[bytes, _Backlog] = defaultdict(_Backlog)  # By local encoder.

    @property
    def count(self) -> int:
        """The number of delegated images that are queued or being encoded."""
        return sum(backlog.count for backlog in self._backlogs.values())

    def _find_encoder(self, digest: bytes) -> tuple[EncoderIdentity, EncoderQueue, _Backlog] | None:
        """Return the local encoder with the identity `digest`, or None if there is none or it is outdated."""
        queue, own = self._find_queue(digest), self._versions.registry.get(digest)
        if queue is None or own is None or not self._versions.table.is_current(own):
            return None
        return own, queue, self._backlogs[digest]

    def make_offer(self, encoder: bytes) -> messages.EncodeEstimate | messages.Missing:
        """Return the queue time, encode time and free space, or `Missing` if this node cannot run `encoder`."""
        if (local := self._find_encoder(encoder)) is None:
            return messages.Missing()
        _, queue, backlog = local
        encode_s = queue.costs.encode_s(0)
        waiting = max(queue.depth, backlog.count)
        total_s = queue.costs.encode_s(waiting) if waiting else encode_s
        wait_s = total_s - encode_s if total_s is not None and encode_s is not None else 0.0
        free_bytes = self._bytes_left if backlog.count < IMAGES_MAX else 0
        return messages.EncodeEstimate(
            _to_ms(max(0.0, wait_s)), max(1, _to_ms(encode_s)) if encode_s is not None else 0, free_bytes
        )

    async def encode(self, request: messages.Encode, image: memoryview) -> FoundFeatures | messages.NotEncoded:
        """Look up or encode `image`, and return its features or the reason for failure.

        Raises `RemoteProtocolError` if the image does not match the digest in `request`.
        """
        if (local := self._find_encoder(request.key[DIGEST_BYTES:])) is None:
            return error_to_message(EncoderUnavailable("this node does not run that encoder", retry_after_s=60))
        own, queue, backlog = local
        if backlog.count >= IMAGES_MAX or len(image) > self._bytes_left:
            return error_to_message(
                EncoderUnavailable(
                    f"no capacity for {len(image)} more bytes with {self.count} delegated image(s) queued", BUSY_RETRY_S
                )
            )
        deadline = self._now() + request.left_ms / 1000
        backlog.count += 1
        self._bytes_left -= len(image)
        try:
            data = await offload_if_large(len(image), bytes, image)
            if await offload_if_large(len(image), digest_of, data) != request.digest:
                raise RemoteProtocolError(f"the image ({len(image)} bytes) does not match the digest in the request")
            async with aio.timeout_at(deadline):
                await backlog.slots.acquire()
            try:
                async with aio.timeout_at(deadline):
                    await queue.wait_for_local_encodes()
                storage_digest = request.key[:DIGEST_BYTES]
                is_hidden = storage_digest != request.digest
                key_type = FeatureKey if is_hidden else QueryKey if request.is_query else SearchableKey
                if is_text(data):
                    key_type = TextKey
                found = await self._lookup.find(  # The member that received the image counts the request.
                    key_type(storage_digest, own),
                    LookupOptions(Deadline(self._now), min_fidelity=request.min_fidelity),
                    data,
                    allow_conversion=False,
                    requester=Requester.LESSEE if request.is_leased else Requester.MEMBER,
                )
            finally:
                backlog.slots.release()
        except TimeoutError:
            return error_to_message(EncoderUnavailable("the encoder was busy with local requests", retry_after_s=1))
        except RemoteProtocolError:
            raise
        except EdgeCacheError as error:
            return error_to_message(error)
        finally:
            backlog.count -= 1
            self._bytes_left += len(image)
        assert found is not None  # A lookup with an image never returns None.
        self._stats.delegated_in += 1
        return found


def was_encoded(found: FoundFeatures) -> bool:
    """Return whether the features were computed for this request rather than found in a cache."""
    return found.source is Source.ENCODER


def _to_ms(seconds: float) -> int:
    """Convert seconds to milliseconds, capped at the protocol's maximum."""
    return min(round(seconds * 1000), messages.MS_MAX)
