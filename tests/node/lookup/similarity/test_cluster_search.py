"""How a search combines the members' results and reports those that are missing."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from edgecache.node.lookup.results import LookupScope
from edgecache.node.lookup.similarity.cluster_search import MEMBER_TIMEOUT_S
from edgecache.node.lookup.similarity.index import SimilarityResult
from edgecache.protocol.labels import ImageLabel, LabelQuery
from edgecache.simulations.machines.virtual_time import in_virtual_time

from tests.cluster import LocalCluster

from .helpers import key, start_with_features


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
        response = Mock(digests=key(1).digest, cosines=[0.8], compared=1, unread=0, is_partial=False)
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
