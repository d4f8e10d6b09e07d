"""Checks whether the images that `edgecache put` or `import` has stored are still cached when it ends."""

from __future__ import annotations

import heapq
import time
from contextlib import aclosing, suppress
from typing import TYPE_CHECKING

from ...client.calls.arguments import get_encoder_arguments
from ...common.concurrency_window import SlidingWindow
from ...compat import aio
from ...protocol.errors import EdgeCacheError
from ...protocol.features import Source

if TYPE_CHECKING:
    from ...client.client import Client
    from ...protocol.keys import EncoderIdentity, FeatureKey

# A sample of this size reveals the eviction of 0.5% of a folder 99 times in 100.
SAMPLE_MAX = 1000
TIMEOUT_S = 5.0


class FitCheck:
    """Samples the stored images by their highest digests, which are unrelated to their order."""

    def __init__(self) -> None:
        self._sample: list[tuple[bytes, int, EncoderIdentity]] = []  # The number breaks ties.
        self._count = 0
        self._has_tokens = False
        self._started_at = time.monotonic()

    def record(self, key: FeatureKey, tokens: int) -> None:
        self._count += 1
        self._has_tokens |= tokens > 1
        push = heapq.heappush if len(self._sample) < SAMPLE_MAX else heapq.heappushpop
        push(self._sample, (key.digest, self._count, key.encoder))

    async def describe_evictions(self, cache: Client) -> str:
        """Return a warning, or an empty string if no image is known to have been evicted."""
        checked = evicted = 0

        async def check(sampled: tuple[bytes, int, EncoderIdentity]) -> None:
            nonlocal checked, evicted
            encoder, version = get_encoder_arguments(sampled[2])
            with suppress(EdgeCacheError):  # An unresponsive node may hold it.
                location = await cache.held(sampled[0], encoder=encoder, version=version)
                evicted += location is None or location.source == Source.CLOUD  # Search does not cover the cloud.
                checked += 1

        with suppress(TimeoutError):
            async with aio.timeout(TIMEOUT_S), aclosing(SlidingWindow().map(check, self._sample)) as checks:
                async for _ in checks:
                    pass
        if not evicted or not await self._may_have_evicted(cache):
            return ""
        amount = f"{evicted:,}" if checked == self._count else f"about {round(evicted / checked * self._count):,}"
        pooled = ", or store one vector per image, as with edgecache-node --encoder 'siglip2-base?output=pooled'"
        return (
            f"the images do not fit in the cache: {amount} of {self._count:,} were evicted, and search will miss them. "
            f"Increase the node's --disk{pooled if self._has_tokens else ' or add a node'}. "
            "If they should fit but had been evicted before, run the command again."
        )

    async def _may_have_evicted(self, cache: Client) -> bool:
        """Return False if every member has run throughout and evicted nothing, so that a missing image was deleted."""
        elapsed_s = int(time.monotonic() - self._started_at)
        try:
            fleet = await cache.fleet()
        except EdgeCacheError:
            return True
        running = [member for member in fleet["members"] if member["state"] != "left"]
        return any(each.get("recent_evictions") != 0 or each["uptime_s"] < elapsed_s for each in running)
