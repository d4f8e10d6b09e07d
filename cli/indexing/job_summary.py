"""The summary of a bulk job: totals, encodes per device and unused members."""

from __future__ import annotations

import sys
from collections import Counter
from contextlib import suppress
from typing import TYPE_CHECKING

from ...client.core.member_models import list_models
from ...common.escaping import echo
from ...compat import aio
from ...protocol.errors import EdgeCacheError
from ...protocol.features import Source
from ..support.terminal import say

if TYPE_CHECKING:
    from ...client.client import Client
    from ...protocol.features import Features

FLEET_TIMEOUT_S = 2.0
LISTED_MEMBERS_MAX = 8


class JobSummary:
    """Counts the results of `edgecache put` or `edgecache encode`."""

    def __init__(self) -> None:
        self._total = 0
        self._encoded: Counter[str] = Counter()
        self._encoder = ""

    def record(self, features: Features) -> None:
        self._total += 1
        if features.source is Source.ENCODER:
            self._encoded[features.node] += 1
            self._encoder = features.key.encoder.name

    def record_unchanged(self) -> None:
        self._total += 1

    def print_totals(self, elapsed_s: float) -> None:
        """Print a line such as `300 images in 41.2 s: 280 encoded, 20 already cached`."""
        total, encoded = self._total, self._encoded.total()
        noun = "image" if total == 1 else "images"
        counts = f"{encoded:,} encoded, {total - encoded:,} already cached"
        echo(f"{total:,} {noun} in {elapsed_s:.1f} s: {counts}", file=sys.stderr)

    async def print_devices(self, cache: Client) -> None:
        """Print how many images each member encoded, and which ones lack the model. A lone node prints nothing."""
        if not self._encoded:
            return
        members, has_key = [], False
        with suppress(EdgeCacheError, TimeoutError):
            async with aio.timeout(FLEET_TIMEOUT_S):
                fleet = await cache.fleet()
            members, has_key = fleet["members"], fleet["node"].get("secured", False)
        if len(members) == len(self._encoded) == 1:
            return
        say("Encoded on " + ", ".join(f"{node} ({count:,})" for node, count in self._encoded.most_common()), sys.stderr)
        idle = []
        for member in members:
            has_reported = member.get("state") == "alive" and member.get("requests") is not None
            models = list_models(member)  # A member without any may have --no-encoder, because it is too small.
            has_model = self._encoder in [each.name for each in models]
            if has_reported and models and member["name"] not in self._encoded and not (has_model and has_key):
                idle.append(member["name"])
        if idle:
            names = ", ".join(sorted(idle)[:LISTED_MEMBERS_MAX])
            if len(idle) > LISTED_MEMBERS_MAX:
                names += f" and {len(idle) - LISTED_MEMBERS_MAX:,} more"
            remedy = "the same --encoder" if has_key else "a cluster key and the same --encoder"
            say(f"With {remedy}, {names} could share the work.", sys.stderr)
