"""Tests that the shared JSON structs match the node's responses and accept those of other releases."""

from unittest.mock import ANY

import msgspec
import pytest
from edgecache.node.eviction.policies import POLICIES
from edgecache.protocol import api

from tests.cluster import LocalNode
from tests.fakes import FakeTier


async def test_cluster_struct_has_exactly_the_fields_that_the_node_sends(cluster, node: LocalNode) -> None:
    await cluster.add_peer(node)
    body = node.status.cluster()
    assert msgspec.to_builtins(api.parse_cluster(body)) == body


@pytest.mark.parametrize("policy", POLICIES)
async def test_stats_match_their_struct(cluster, policy: str) -> None:
    node = await cluster.start(eviction=policy, disk=FakeTier(), cloud=FakeTier())
    body = node.status.counters()
    assert msgspec.to_builtins(msgspec.convert(body, api.Stats).prefetch) == body["prefetch"]


@pytest.mark.parametrize("is_serving", [True, False])
async def test_readiness_matches_its_struct(client, node: LocalNode, is_serving: bool) -> None:
    if not is_serving:
        await node.leave()
    parts = {
        "node": "serving" if is_serving else "leaving",
        "encoder": "known",
        "members": "1",
        "disk": "none",
        "bookkeeping": ANY,
    }
    assert msgspec.convert(await (await client.get("/readyz")).json(), api.Readiness).parts == parts


def test_cluster_tolerates_missing_and_unknown_fields() -> None:
    assert api.parse_cluster({"node": {"id": "a", "future": 1}}, node_fields=["id"]).node == api.NodeInfo(id="a")


@pytest.mark.parametrize(
    "body", [[], {}, {"node": {}, "members": []}, {"node": {"id": "a"}}, {"node": {"id": "a"}, "members": [{}]}]
)
def test_cluster_without_required_fields_is_rejected(body) -> None:
    with pytest.raises(msgspec.ValidationError):
        api.parse_cluster(body, node_fields=["id"], member_fields=["id"])
