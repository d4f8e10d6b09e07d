"""A hit is owed to the cluster once per entry that another device computed."""

import numpy as np
from edgecache.node.monitoring.meter import RequestMeter
from edgecache.protocol.keys import FeatureKey, digest_of

from tests.fakes import OWN


def test_bursts_are_estimated_and_never_exceed_the_entries_that_arrived():
    meter = RequestMeter({}.get)
    keys = [FeatureKey(digest_of(b"%d" % number), OWN) for number in range(2000)]
    for key in keys:
        meter.on_stored(key, is_from_peer=True)
    for start in range(0, 2000, 100):  # Twenty passes over all entries, each with another sample.
        meter.on_memory_hits([key.packed for key in keys[start : start + 100]], 2000)
        assert 1990 <= meter.peer_hits.count <= 2000


async def test_delegated_encode_is_not_a_gain_but_a_members_own_is(cluster, connect):
    worker = await cluster.start()
    node = await cluster.start(encoder=None)
    await cluster.join(worker, node)
    own, shared = (np.full((32, 32, 3), shade, np.uint8) for shade in (1, 2))
    await (await connect(worker)).encode(shared)
    client = await connect(node)
    for image in own, own, shared, shared:
        await client.encode(image)
    assert (node.stats.delegated_out, node.status.counters()["hits_from_others"]) == (1, 1)
    assert worker.status.counters()["hits_from_others"] == 0
