"""Encodes images that other members delegate to this node: a few at a time, and only after those of its own users."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

from ...common.tasks import aside
from ...protocol import messages
from ...protocol.errors import EdgeCacheError, EncoderUnavailable, RemoteProtocolError
from ...protocol.features import Source
from ...protocol.keys import DIGEST_BYTES, FeatureKey, OpenKey, digest_of
from ...protocol.refusals import refusal
from ...protocol.texts import is_text
from ..lookup.found import Asker

if TYPE_CHECKING:
    from ...common.stats import Stats
    from ..lookup.found import FoundFeatures
    from ..lookup.lookup import Lookup
    from ..peers.cost import Costs
    from ..validity.versions import Versions

# Limits on other members' images held at a time, waiting ones included, and on their bytes. One image may be as large
# as over HTTP.
IMAGES_MAX = 16
IMAGES_BYTES_MAX = 256 * 1024 * 1024
# How many of these the encoder may have at a time: one more than it works on, so that it does not wait for the next. So
# an image of this node's users waits for two others at most.
ENCODING_MAX = 2
BUSY_RETRY_S = 0.1


class DelegatedImages:
    """The images that other members have handed to one node."""

    def __init__(
        self,
        lookup: Lookup,
        *,
        versions: Versions,
        costs: Costs,
        stats: Stats,
        now: Callable[[], float],
        bytes_max: int = IMAGES_BYTES_MAX,
    ) -> None:
        self._lookup = lookup
        self._versions = versions
        self._costs = costs
        self._stats = stats
        self._now = now
        self._bytes_left = bytes_max
        self.count = 0
        self._turns = asyncio.Semaphore(ENCODING_MAX)

    def how_soon(self, encoder: bytes) -> messages.Soon | messages.Missing:
        """How soon this node could encode an image with the encoder of that digest."""
        own = self._versions.registry.own
        if own is None or own.digest != encoder or not self._versions.table.is_current(own):
            return messages.Missing()
        alone_s = self._costs.encode_s(0)
        waiting = max(self._lookup.ahead, self.count)
        all_s = self._costs.encode_s(waiting) if waiting else alone_s
        wait_s = all_s - alone_s if all_s is not None and alone_s is not None else 0.0
        room_bytes = self._bytes_left if self.count < IMAGES_MAX else 0
        return messages.Soon(_ms(max(0.0, wait_s)), max(1, _ms(alone_s)) if alone_s is not None else 0, room_bytes)

    async def encode(self, request: messages.Encode, image: memoryview) -> FoundFeatures | messages.NotEncoded:
        """The features of `image`, as this node's own users would get them, or why there are none."""
        own = self._versions.registry.own
        if own is None or own.digest != request.key[DIGEST_BYTES:] or not self._versions.table.is_current(own):
            return refusal(EncoderUnavailable("this node does not run that encoder", retry_after_s=60))
        if self.count >= IMAGES_MAX or len(image) > self._bytes_left:
            return refusal(
                EncoderUnavailable(
                    f"no room for {len(image)} bytes beside {self.count} image(s) of other members", BUSY_RETRY_S
                )
            )
        until = self._now() + request.left_ms / 1000
        self.count += 1
        self._bytes_left -= len(image)
        try:
            picture = await aside(len(image), bytes, image)
            if await aside(len(image), digest_of, picture) != request.digest:
                raise RemoteProtocolError(f"an image of {len(image)} bytes whose digest is not the announced one")
            async with asyncio.timeout_at(until):
                await self._turns.acquire()
            try:
                async with asyncio.timeout_at(until):
                    await self._lookup.users_are_served()
                kept_as = request.key[:DIGEST_BYTES]
                is_open = kept_as == request.digest and not is_text(picture)
                found = await self._lookup.get(
                    (OpenKey if is_open else FeatureKey)(kept_as, own),
                    picture,
                    min_fidelity=request.min_fidelity,
                    may_stand_in=False,
                    asker=Asker.LESSEE if request.is_leased else Asker.MEMBER,
                )
            finally:
                self._turns.release()
        except TimeoutError:
            return refusal(
                EncoderUnavailable("the encoder was busy with images of this node's own users", retry_after_s=1)
            )
        except RemoteProtocolError:
            raise
        except EdgeCacheError as error:
            return refusal(error)
        finally:
            self.count -= 1
            self._bytes_left += len(image)
        assert found is not None  # there was an image
        self._stats.delegated_in += 1
        return found


def is_new(found: FoundFeatures) -> bool:
    """Whether the features were made for this request."""
    return found.source is Source.ENCODER


def _ms(seconds: float) -> int:
    return min(round(seconds * 1000), messages.MS_MAX)
