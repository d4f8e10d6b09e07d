"""Tests for lookups while a node or the cloud is unresponsive."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from edgecache import NoNodeAnswers
from edgecache.client.core.encoding import EAGER_UPLOAD_BYTES_MAX
from edgecache.compat import aio
from edgecache.node.discovery import dial_failures
from edgecache.node.peers.inconclusive import InconclusiveMiss
from edgecache.protocol import payload as payloads
from edgecache.protocol.features import Source
from edgecache.protocol.keys import EncoderIdentity, FeatureKey

from tests.cluster import LocalNode
from tests.fakes import OWN, FakeTier

if TYPE_CHECKING:
    from edgecache import Client as Cache

    from tests.fixtures import Connect, Run, Serve

    Client = Any  # aiohttp's TestClient

DIGEST, OTHER = "ab" * 32, "cd" * 32
MINE = {"encoder": "mine", "version": "1"}


def stored(digest: str, encoder: EncoderIdentity) -> payloads.Payload:
    return payloads.encode(np.ones((4, 8), np.float32), FeatureKey(bytes.fromhex(digest), encoder))


@pytest.fixture(autouse=True)
def _short_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("edgecache.node.peers.deadline.WAIT_DEFAULT_S", 0.05)


@pytest.fixture
async def kitchen(cluster, node: LocalNode) -> LocalNode:
    """The only peer of `node`."""
    return await cluster.add_peer(node, "kitchen")


@pytest.fixture
async def outage(cluster, kitchen: LocalNode, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ExitStack]:
    """Make `kitchen` unresponsive until `outage.close()` is called."""
    monkeypatch.setattr(dial_failures, "PENALTY_S", 0.01)
    with ExitStack() as outage:
        outage.enter_context(cluster.refusing_connections(kitchen))
        yield outage


@pytest.fixture
async def degraded_client(node: LocalNode, serve: Serve, outage: ExitStack) -> Client:
    """An HTTP client of `node`, whose only peer is unresponsive."""
    return await serve(node)


@pytest.mark.slow
@pytest.mark.parametrize("params", [{}, MINE, {"timeout_ms": "100"}, {"source": "cluster"}])
@pytest.mark.parametrize("method", ["GET", "HEAD"])
async def test_unresponsive_replica_returns_504(degraded_client: Client, method: str, params: dict[str, str]) -> None:
    response = await degraded_client.request(method, f"/v1/features/{DIGEST}", params=params)
    assert (response.status, int(response.headers["Retry-After"]) > 0) == (504, True)
    if method == "GET":
        assert "kitchen did not respond" in (await response.json())["detail"]


async def test_source_local_ignores_unresponsive_nodes(degraded_client: Client) -> None:
    response = await degraded_client.get(f"/v1/features/{DIGEST}", params={"source": "local"})
    assert response.status == 404
    assert "camera-1 does not hold" in (await response.json())["detail"]


async def test_recovered_replica_ends_the_wait(degraded_client: Client, kitchen: LocalNode, outage: ExitStack) -> None:
    payload = stored(DIGEST, OWN)
    kitchen.store.put(payload)
    pending = asyncio.ensure_future(degraded_client.get(f"/v1/features/{DIGEST}", params={"timeout_ms": "10000"}))
    await asyncio.sleep(0.05)
    outage.close()
    assert (await pending).status == 200


async def test_image_is_encoded_despite_an_unresponsive_node(degraded_client: Client) -> None:
    assert (await degraded_client.post("/v1/features", data=b"\xff\xd8\xff a photograph")).status == 200


async def test_unnamed_features_are_found_despite_an_unresponsive_replica(
    degraded_client: Client, node: LocalNode
) -> None:
    unnamed = stored(DIGEST, EncoderIdentity.declared("unnamed", "1"))
    node.versions.registry.register(unnamed.key.encoder)
    node.store.put(unnamed)
    assert (await degraded_client.get(f"/v1/features/{DIGEST}")).status == 200


async def test_batch_lists_inconclusive_digests(degraded_client: Client, node: LocalNode) -> None:
    response = await degraded_client.post("/v1/features:batchGet", json={"digests": [DIGEST, OTHER]})
    assert response.status == 504
    node.store.put(stored(DIGEST, OWN))
    response = await degraded_client.post("/v1/features:batchGet", json={"digests": [DIGEST, OTHER]})
    body = await response.read()
    output = json.loads(body[8 : 8 + int.from_bytes(body[:8], "little")])
    assert DIGEST in output
    assert (json.loads(output["__metadata__"]["missing"]), json.loads(output["__metadata__"]["unanswered"])) == (
        [],
        [OTHER],
    )


async def test_delete_succeeds_despite_an_unresponsive_member(
    degraded_client: Client, node: LocalNode, outage: ExitStack
) -> None:
    assert (await degraded_client.delete(f"/v1/features/{DIGEST}")).status == 204
    outage.close()
    assert (await degraded_client.delete(f"/v1/features/{DIGEST}")).status == 404


async def test_a_request_does_not_wait_for_a_cloud_that_is_down(
    cluster, serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("edgecache.node.peers.deadline.WAIT_DEFAULT_S", 30.0)
    cloud = FakeTier()
    cloud.error = OSError("no route")
    cloud.is_degraded = True
    client = await serve(await cluster.start(cloud=cloud))
    async with aio.timeout(10.0):
        response = await client.get(f"/v1/features/{DIGEST}")
    assert response.status == 504
    assert "the cloud did not respond" in (await response.json())["detail"]
    assert (await client.get(f"/v1/features/{DIGEST}", params={"source": "cluster"})).status == 404


async def test_isolated_node_does_not_report_an_unknown_encoder(bare_node: LocalNode, serve: Serve) -> None:
    bare_node.reachability.miss_error = lambda: InconclusiveMiss("no other node responds", is_persistent=True)
    client = await serve(bare_node)
    for params in ({}, {"encoder": "mine"}, MINE):
        assert (await client.get(f"/v1/features/{DIGEST}", params=params)).status == 504


# -- the Python client and the command line ---------------------------------------------------------------------------


@pytest.fixture
async def cache(node: LocalNode, connect: Connect, outage: ExitStack) -> Cache:
    """A client of `node`, whose only peer is unresponsive."""
    return await connect(node)


async def test_client_raises_on_an_inconclusive_miss(cache: Cache, node: LocalNode) -> None:
    with pytest.raises(NoNodeAnswers, match="kitchen did not respond"):
        await cache.get(DIGEST)
    with pytest.raises(NoNodeAnswers, match="is unresponsive"):
        await cache.has(DIGEST)
    with pytest.raises(NoNodeAnswers):
        await cache.get_many([DIGEST])
    node.store.put(stored(DIGEST, OWN))
    found = await cache.get_many([DIGEST, OTHER])
    assert (list(found), found.unanswered) == ([DIGEST], {OTHER})


async def test_client_with_an_image_does_not_wait_for_unresponsive_nodes(
    cache: Cache, monkeypatch: pytest.MonkeyPatch, node: LocalNode
) -> None:
    monkeypatch.setattr("edgecache.node.peers.deadline.WAIT_DEFAULT_S", 30.0)
    async with aio.timeout(10.0):
        encoded = await cache.encode(b"an image", encode=lambda image: np.ones((2, 4)), encoder="mine", version="1")
        assert encoded.node == ""
        assert len(node.store.memory) == 1, "the features were not stored"
        large = b"\xff\xd8\xff" + bytes(2 * EAGER_UPLOAD_BYTES_MAX)
        assert (await cache.encode(large)).source is Source.ENCODER


async def test_a_client_with_its_own_encoder_never_raises(node: LocalNode, connect: Connect, cache: Cache) -> None:
    cache = await connect(node, encode=lambda image: np.ones((2, 4)), encoder="mine", version="1")
    assert (await cache.get(DIGEST), await cache.get_many([DIGEST]), await cache.has(DIGEST)) == (None, {}, False)


async def test_cli_names_unresponsive_nodes(node: LocalNode, run: Run, outage: ExitStack) -> None:
    node.store.put(stored(DIGEST, OWN))
    status, _, output = await run("get", OTHER)
    assert (status, "kitchen did not respond" in output) == (1, True)
    status, _, output = await run("get", DIGEST, OTHER)
    assert (status, "a node that may have the features is unresponsive" in output) == (1, True)
