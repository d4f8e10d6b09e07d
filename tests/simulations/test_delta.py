"""Lossless delta encoding of a stream's features over slow links."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
from edgecache.protocol import delta
from edgecache.protocol import payload as payloads
from edgecache.protocol.errors import CorruptPayload
from edgecache.protocol.features import Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.messages import CAPABILITIES, DELTA
from edgecache.protocol.payload import Payload
from edgecache.simulations.cluster import Cluster
from edgecache.simulations.machines.links import LINKS
from edgecache.simulations.machines.virtual_time import in_virtual_time

CAMERA = EncoderIdentity.declared("camera", "1")
FRAMES = 12
SLOW = replace(LINKS["lan"], name="slow", up_bytes_per_s=1e6, down_bytes_per_s=1e6)


def frames() -> list[Payload]:
    rng = np.random.default_rng(1)
    scene = rng.standard_normal((197, 384)).astype(np.float32)
    return [
        payloads.encode(
            scene + 0.02 * rng.standard_normal(scene.shape, dtype=np.float32),
            FeatureKey(digest_of(b"frame %d" % number), CAMERA),
        )
        for number in range(FRAMES)
    ]


async def fetch_stream(cluster: Cluster, entries: Sequence[Payload]) -> int:
    """Store `entries` on the first node, fetch them in order from the second, and return the bytes received."""
    for entry in entries:
        cluster.nodes[0].store.put(entry)
    requester = cluster.nodes[1]
    for entry in entries:
        found = await requester.lookup.find_and_count(entry.key, stream="camera")
        assert found is not None
        assert found.source is Source.PEER
        assert found.payload.data == entry.data
    return requester.stats.bytes_in


@pytest.mark.parametrize(("capabilities", "share"), [(CAPABILITIES & ~DELTA, 1.0), (CAPABILITIES, 0.7)])
def test_follower_on_slow_link_receives_only_deltas(capabilities: int, share: float) -> None:
    @in_virtual_time
    async def scenario() -> None:
        entries = frames()
        async with Cluster(
            2, encoder=lambda index: None, link=lambda index: SLOW, capabilities=capabilities
        ) as cluster:
            total_bytes = sum(entry.nbytes for entry in entries)
            received = await fetch_stream(cluster, entries)
            assert received == total_bytes if share == 1.0 else received < share * total_bytes
            assert cluster.nodes[1].stats.rejected_payloads == 0

    scenario()


@in_virtual_time
async def test_failed_delta_falls_back_to_full_payload(monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(base: Payload, changes: bytes) -> bytes:
        raise CorruptPayload("as if both held another base")

    monkeypatch.setattr(delta, "apply_delta", broken)
    async with Cluster(2, encoder=lambda index: None, link=lambda index: SLOW, capabilities=CAPABILITIES) as cluster:
        await fetch_stream(cluster, frames())
        assert cluster.nodes[1].stats.rejected_payloads > 0
        assert cluster.nodes[1].stats.protocol_errors == 0
