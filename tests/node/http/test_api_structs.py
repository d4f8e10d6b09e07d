"""Tests that the shared JSON structs match the node's responses and accept those of other releases."""

import msgspec
import pytest
from edgecache.node import status
from edgecache.node.eviction.policies import POLICIES
from edgecache.node.prefetch.runner import PrefetchRunner
from edgecache.protocol import api

from tests.fakes import FakeNode, FakeTier


async def test_cluster_struct_has_exactly_the_fields_that_the_node_sends(node: FakeNode) -> None:
    address = ("127.0.0.1", 1)
    member = status.describe_member(node.id, node.name, address, address, "alive", 2, 1, "boot")
    body = status.describe_cluster(
        member, [], node.rings.ring(), node.versions, name="shop", is_secured=True, listens=address, has_mdns=False
    )
    assert msgspec.to_builtins(api.parse_cluster(body)) == body


@pytest.mark.parametrize("policy", POLICIES)
async def test_stats_match_their_struct(policy: str) -> None:
    node = FakeNode(policy=POLICIES[policy](1 << 20), disk=FakeTier(), cloud=FakeTier())
    prefetcher = PrefetchRunner(node.store, node.selector, node.writer, now=float, hour=int)
    body = status.collect_stats(node.stats, node.store, peer_connections=0, prefetch=prefetcher.counters())
    assert msgspec.to_builtins(msgspec.convert(body, api.Stats).prefetch) == body["prefetch"]


@pytest.mark.parametrize("is_serving", [True, False])
async def test_readiness_matches_its_struct(client, node: FakeNode, is_serving: bool) -> None:
    node.serving = (is_serving, {"disk": "ok"})
    assert msgspec.convert(await (await client.get("/readyz")).json(), api.Readiness).parts == {"disk": "ok"}


def test_cluster_tolerates_missing_and_unknown_fields() -> None:
    assert api.parse_cluster({"node": {"id": "a", "future": 1}}, node_fields=["id"]).node == api.NodeInfo(id="a")


@pytest.mark.parametrize(
    "body", [[], {}, {"node": {}, "members": []}, {"node": {"id": "a"}}, {"node": {"id": "a"}, "members": [{}]}]
)
def test_cluster_without_required_fields_is_rejected(body) -> None:
    with pytest.raises(msgspec.ValidationError):
        api.parse_cluster(body, node_fields=["id"], member_fields=["id"])
