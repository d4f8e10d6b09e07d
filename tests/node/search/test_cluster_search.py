"""How a search combines the members' results and reports those that are missing."""

import asyncio
from unittest.mock import AsyncMock, Mock

import numpy as np
import pytest
from edgecache.node.lookup.results import LookupScope
from edgecache.node.search import cluster_search
from edgecache.node.search.cluster_search import MEMBER_TIMEOUT_S
from edgecache.node.search.index import SimilarityResult
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import SearchableKey
from edgecache.protocol.label_records import pack_pruned_record
from edgecache.protocol.labels import ImageLabel, LabelQuery
from edgecache.protocol.links import label_encoder
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster
from tests.fakes import OWN

from .helpers import key, start_with_features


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


@pytest.mark.parametrize("wait_s", [0.5, 10])
@in_virtual_time
async def test_hung_member_delays_a_search_by_no_more_than_its_timeout_or_the_wait(wait_s):
    async def hang(*arguments):
        await asyncio.Event().wait()

    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        await cluster.add_peer(node, encoder=None)
        node.peers.find_similar, now = hang, asyncio.get_running_loop().time
        started = now()
        result = await node.similarity.search(features, 1, scope=LookupScope.CLUSTER, wait_s=wait_s)
        assert (result.queried, result.responded) == (1, 0)
        assert now() - started == pytest.approx(min(wait_s, MEMBER_TIMEOUT_S), abs=0.01)


@in_virtual_time
async def test_image_on_two_members_has_the_better_of_their_cosines():
    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        await cluster.add_peer(node, encoder=None)
        node.similarity.index.search = AsyncMock(return_value=SimilarityResult([(key(1).digest, 0.9)], 1, 0))
        response = Mock(digests=key(1).digest, cosines=[0.8], compared=1, unread=0, is_partial=False, other_weights=b"")
        node.peers.find_similar = AsyncMock(return_value=response)
        result = await node.similarity.search(features, 1, scope=LookupScope.CLUSTER, wait_s=1)
        assert result.found == [(key(1).digest, 0.9)]


@in_virtual_time
async def test_result_has_only_matching_labels_and_counts_those_that_could_not_be_read():
    door, yard = ImageLabel("", "door", 100, 100), ImageLabel("", "yard", 100, 100)
    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        found = [(key(1).digest, 0.9), (key(2).digest, 0.8)]
        node.similarity.index.search = AsyncMock(return_value=SimilarityResult(found, 2, 5))
        node.labels.get_many = AsyncMock(return_value={key(1).digest: [door, yard]})
        result = await node.similarity.search(features, 2, scope=LookupScope.LOCAL, wait_s=1, where=LabelQuery("door"))
        assert (result.labels, result.unread) == ({key(1).digest: [door]}, 6)


@pytest.mark.parametrize(("scope", "queried"), [(LookupScope.LOCAL, 1), (LookupScope.ANY, 2)])
@in_virtual_time
async def test_search_counts_the_unlistable_nodes_within_its_scope_as_unanswered(scope, queried):
    async with LocalCluster() as cluster:
        node, features = await start_with_features(cluster)
        node.reachability.unlistable = lambda: {node.id: node.name, "away": "away"}
        result = await node.similarity.search(features, 1, scope=scope, wait_s=1)
        assert (result.queried, result.responded) == (queried, 0)
