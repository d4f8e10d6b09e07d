"""Tests that the estimate of how long the cache holds frames agrees with what a node stores."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
from edgecache.cli.cameras.watch_retention import count_frames, describe_retention, estimate_frame_bytes
from edgecache.node.tiers.disk.records import HEADER_BYTES
from edgecache.node.tiers.disk.slots import slot_bytes_for
from edgecache.protocol import payload
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.label_records import pack_record
from edgecache.protocol.labels import ImageLabel

GIB = 1 << 30


def node(memory_bytes, disk_bytes):
    return {"capacity_bytes": memory_bytes, "tiers": {"disk": {"capacity_bytes": disk_bytes}} if disk_bytes else {}}


@pytest.mark.parametrize("shape", [(1, 384), (1, 768), (257, 384), (197, 768)])
def test_frame_size_matches_the_slots_on_disk(shape):
    key = FeatureKey(bytes(32), EncoderIdentity.declared("dinov2-small", "1"))
    features = payload.encode(np.random.default_rng(0).normal(size=shape).astype(np.float32), key)
    labels = pack_record(features, [ImageLabel("", "yard", 1.8e9, 1.8e9)])
    slots = [slot_bytes_for(HEADER_BYTES + entry.nbytes) for entry in (features, labels)]
    estimates = [estimate_frame_bytes(shape, features.codec.label, is_labeled=each) for each in (False, True)]
    assert estimates == pytest.approx([slots[0], sum(slots)], rel=0.05)


def test_small_frames_are_limited_by_the_disk_index():
    assert count_frames(node(GIB // 4, 4 * GIB), 1024, 2) == pytest.approx(737_000, rel=0.01)
    assert count_frames(node(GIB, 0), 1024, 2) == 1 << 20


@pytest.mark.parametrize(
    ("disks", "period"), [([4], "12 hours"), ([1, 4], "12 hours"), ([1, 1, 4], "12 hours"), ([4] * 12, "3 days")]
)
async def test_estimate_covers_the_cluster_and_its_replicas(disks, period):
    class Cache:
        async def members(self):
            return {"ring": {"copies": 2}}, {}

        async def stats_of(self, _urls):
            return {number: node(GIB // 4, size * GIB) for number, size in enumerate(disks)}

    encoder = SimpleNamespace(name="dinov2-small")
    features = SimpleNamespace(shape=(257, 384), codec="int8", key=SimpleNamespace(encoder=encoder))
    message = await describe_retention(Cache(), features, 1, is_labeled=False)
    assert f"room for about {period} of frames" in message
    assert "A popular catalog can halve that." in message
    assert "'dinov2-small?output=pooled'" in message


@pytest.mark.parametrize(("library_share", "frame_share"), [(0.25, 0.75), (0.95, 0.2)])
def test_frames_get_the_part_of_the_disk_that_indexed_files_leave(library_share, frame_share):
    stats = node(GIB // 4, 4 * GIB)
    stats["tiers"]["disk"]["protected_bytes"] = library_share * 4 * GIB
    assert count_frames(stats, 1 << 20, 2) == pytest.approx(frame_share * 4096)
