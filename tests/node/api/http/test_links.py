"""Tests for links that reuse an earlier image's features."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from edgecache import Refused
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import EncoderIdentity, digest_of, format_digest
from edgecache.protocol.links import link_encoder

from tests.factories import new_versions

if TYPE_CHECKING:
    from tests.cluster import LocalNode
    from tests.fixtures import Connect

    Client = Any  # aiohttp's TestClient

FIRST, SECOND = b"\xff\xd8\xff frame 1", b"\xff\xd8\xff frame 2"
EARLIER, DIGEST = digest_of(FIRST), digest_of(SECOND)
URL = f"/v1/features/{DIGEST.hex()}"


async def test_links_are_followed_only_with_the_reuse_parameter(client: Client) -> None:
    encoded = await client.post("/v1/features", data=FIRST)
    put = await client.put(URL, params={"reused_from": EARLIER.hex(), "reuse": "0.99"})
    assert (put.status, (await put.json())["copies"]) == (201, 1)
    assert (await client.get(URL)).status == 404
    assert (await client.head(URL)).status == 404
    assert (await client.get(URL, params={"reuse": "0.995"})).status == 404
    found = await client.get(URL, params={"reuse": "0.99"})
    assert await found.read() == await encoded.read()
    assert found.headers["EdgeCache-Reused-From"] == format_digest(EARLIER)
    assert found.headers["EdgeCache-Digest"] == format_digest(DIGEST)
    own = await client.post("/v1/features", data=SECOND)
    found = await client.get(URL, params={"reuse": "0.99"})
    assert await found.read() == await own.read()
    assert "EdgeCache-Reused-From" not in found.headers


async def test_link_is_invalid_once_its_target_is_deleted(client: Client) -> None:
    await client.post("/v1/features", data=FIRST)
    other = (await client.post("/v1/features", data=FIRST + b"0")).headers["EdgeCache-Digest"]
    other_link = f"/v1/features/{'0' * 64}"
    await client.put(other_link, params={"reused_from": other, "reuse": "0.99"})
    await client.put(URL, params={"reused_from": EARLIER.hex(), "reuse": "0.99"})
    await client.delete(f"/v1/features/{EARLIER.hex()}")
    assert (await client.get(URL, params={"reuse": "0.99"})).status == 404
    assert (await client.get(other_link, params={"reuse": "0.99"})).status == 200


@pytest.mark.parametrize(
    "query", [{"reuse": "0.99"}, {"reused_from": EARLIER.hex()}, {"reuse": "2", "reused_from": EARLIER.hex()}]
)
async def test_incomplete_link_is_rejected(client: Client, query: dict[str, str]) -> None:
    assert (await client.put(URL, params=query)).status == 400


async def test_client_stores_and_follows_links(connect: Connect, node: LocalNode) -> None:
    cache = await connect(node)
    encoded = await cache.encode(FIRST)
    assert await cache.link(DIGEST, EARLIER, promise=0.99) == 1
    assert await cache.get(DIGEST) is None
    assert await cache.get(DIGEST, reuse=0.999) is None
    found = await cache.get(DIGEST, reuse=0.99)
    assert found is not None
    assert (found.reused_from, found.key) == (EARLIER.hex(), encoded.key)
    assert np.array_equal(found.array, encoded.array)
    with pytest.raises(InvalidValue, match="reuse 2: expected a number from 0 to 1"):
        await cache.get(DIGEST, reuse=2)


def test_links_do_not_affect_encoder_resolution() -> None:
    mine, versions = EncoderIdentity.declared("mine", "1"), new_versions()
    for encoder in (mine, link_encoder(mine)):
        versions.registry.register(encoder)
    assert versions.resolver.resolve(None, None) == mine


async def test_links_are_rejected_in_a_namespace(connect: Connect, node: LocalNode) -> None:
    cache = await connect(node, namespace="a-secret-of-its-own")
    with pytest.raises(Refused, match="not allowed in a namespace"):
        await cache.link(DIGEST, EARLIER)
