"""Each request of a user counts once, however many lookups it takes."""

import numpy as np
import pytest
from edgecache.node.monitoring.meter import FILL_S_MAX, RequestMeter


def counts(node):
    return node.stats.requests, sum(node.stats.hits.values()), node.stats.misses


@pytest.mark.parametrize("side", [32, 256], ids=["upload", "lookup and upload"])
async def test_encoding_an_image_twice_is_one_miss_and_one_hit(node, connect, side):
    cache = await connect(node)
    for _ in range(2):
        await cache.encode(np.zeros((side, side, 3), np.uint8))
    assert counts(node) == (2, 1, 1)
    assert sorted(node.monitor.report().total.lookups) == [0, 0, 0, 0, 1, 1]


async def test_fallback_to_unnamed_features_is_part_of_the_same_request(node, connect):
    cache, stored, absent = await connect(node), "1" * 64, "2" * 64
    await cache.put(stored, np.ones((1, 8)), encoder="unnamed")
    await cache.get(stored)
    await cache.get(absent)
    assert counts(node) == (2, 1, 1)
    await cache.get_many([stored, absent])
    assert counts(node) == (4, 2, 2)


async def test_publishing_a_key_frame_is_not_a_hit(node, connect):
    stream = (await connect(node)).stream("hall")
    await stream.encode(np.zeros((32, 32, 3), np.uint8))
    await stream.close()
    assert counts(node)[1] == 0


def test_each_recent_miss_accounts_for_one_upload():
    now = 0.0
    meter = RequestMeter({}.get, lambda: now)
    for key in (b"twice", b"twice", b"old"):
        meter.on_miss(key)
    assert [meter.claim_miss(b"twice") for _ in range(3)] == [True, True, False]
    now = FILL_S_MAX + 1
    assert not meter.claim_miss(b"old")
