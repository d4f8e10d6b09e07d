"""A search replaces pruned images with the next best, or says that it could not."""

import numpy as np
import pytest
from edgecache.node.lookup.results import LookupScope
from edgecache.node.lookup.similarity import cluster_search
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import SearchableKey
from edgecache.protocol.label_records import pack_pruned_record
from edgecache.protocol.links import label_encoder

from tests.fakes import OWN


def features(number):
    """Return features that are less similar to those of image 0 the higher `number` is."""
    vector = np.array([[20, number, 0, 0, 0, 0, 0, 0]], np.float32)
    return payloads.encode(vector, SearchableKey(bytes([number]) * 32, OWN), exact=True)


@pytest.fixture
async def search(node, cluster, monkeypatch):
    """Images 1 to 30 are on a peer, which sends 8 at a time, and 31 is local. Those up to 20 are pruned."""
    monkeypatch.setattr(cluster_search, "SIMILAR_RESULTS_MAX", 8)
    peer = await cluster.add_peer(node)
    await node.encoders.announce(label_encoder(OWN.digest))
    node.store.put(features(31))
    for number in range(1, 31):
        peer.store.put(features(number))
    for number in range(1, 21):
        node.store.put(pack_pruned_record(features(number).key, 0))

    async def call(count):
        result = await node.similarity.search(features(0), count, scope=LookupScope.CLUSTER, wait_s=10)
        return [digest[0] for digest, _ in result.found], result.unread, result.responded

    return call


async def test_results_are_filled_in_order_beyond_one_response(search):
    assert await search(1) == ([21], 0, 1)
    assert await search(8) == (list(range(21, 29)), 0, 1)


async def test_search_that_reaches_its_depth_is_partial(search, monkeypatch):
    monkeypatch.setattr(cluster_search, "SIMILAR_DEPTH_MAX", 24)
    assert await search(6) == ([21, 22, 23, 24], 2, 1)


async def test_member_that_ignores_the_offset_counts_as_unanswered(search, node):
    find = node.peers.find_similar
    node.peers.find_similar = lambda *arguments: find(*arguments[:-1])
    assert await search(2) == ([31], 0, 0)
