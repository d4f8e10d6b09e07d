"""A large image is looked up before it is uploaded, which must not cost its miss the latency budget."""

import pytest
from edgecache.client.core.encoding import EAGER_UPLOAD_BYTES_MAX
from edgecache.compat import aio
from edgecache.node.tiers.cloud_access import CLOUD_TIMEOUT_S
from edgecache.protocol.keys import digest_of

from tests.fakes import FakeTier

LARGE = b"\xff\xd8\xff" + bytes(EAGER_UPLOAD_BYTES_MAX)


async def test_miss_does_not_wait_for_a_silent_cloud(cluster, connect):
    node = await cluster.start(cloud=(bucket := FakeTier()))
    cache = await connect(node)
    bucket.gate.clear()
    assert (await aio.wait_for(cache.encode(LARGE), CLOUD_TIMEOUT_S - 1)).source == "encoder"
    assert (node.stats.requests, node.stats.misses) == (1, 1)
    bucket.gate.set()


@pytest.mark.parametrize("call", ["encode", "get"])
async def test_cloud_that_beats_the_encoder_is_one_hit(cluster, connect, call):
    bucket = FakeTier()
    await (await connect(await cluster.start("other-site", cloud=bucket))).encode(LARGE)
    node = await cluster.start(cloud=bucket)
    node.encoder.gate.clear()
    cache = await connect(node)
    features = await (cache.encode(LARGE) if call == "encode" else cache.get(digest_of(LARGE)))
    assert (features.source, node.stats.requests, node.stats.misses) == ("cloud", 1, 0)
