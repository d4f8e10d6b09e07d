"""Short digests, paths and NAME@VERSION mean the same in both clients and over HTTP."""

import asyncio

import pytest
from edgecache import NoNodeAnswers, Refused, SyncClient
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.http import NAMESPACE_HEADER

ONE, TWIN, OTHER = "abcdef12" + "0" * 56, "abcdef12" + "1" * 56, "5" * 64
SECRET = "0123456789abcdef"


@pytest.fixture
async def cache(node, connect):
    cache = await connect(node, encoder="mine@1")
    await cache.put_many({ONE: [1.0, 0.0], OTHER: [1.0, 1.0]})
    await cache.put(TWIN, [0.0, 1.0], encoder="theirs")
    return cache


async def read_statuses(client, short, **options):
    path = f"/v1/features/{short}"
    responses = [
        await client.request(method, url, params={"encoder": "mine@1"}, **options)
        for method, url in (("GET", path), ("HEAD", path), ("GET", f"{path}/similar"))
    ]
    responses.append(
        await client.post("/v1/embeddings", json={"input": f"sha256:{short}", "model": "mine@1"}, **options)
    )
    return {response.status for response in responses}


async def test_short_digest_reads_only_a_unique_match(cache, client):
    assert (await cache.get(ONE[:12])).key.digest.hex() == ONE
    assert [match.digest for match in await cache.similar(ONE[:12])] == [OTHER]
    assert await read_statuses(client, ONE[:12]) == {200}
    for miss in ("0" * 12, TWIN[:12]):
        assert (await cache.get(miss), await cache.has(miss), await read_statuses(client, miss)) == (None, False, {404})
    with pytest.raises(InvalidValue, match="several images"):
        await cache.get(ONE[:8])
    assert await read_statuses(client, ONE[:8]) == {400}


async def test_short_digest_needs_twelve_digits_while_a_member_is_away(cache, client, node, cluster, connect):
    tolerant = await connect(node, encoder="mine@1", encode=len)
    await cluster.add_dead_peer(node)
    assert (await cache.has(ONE[:12]), await read_statuses(client, ONE[:12])) == (True, {200})
    for short in (ONE[:11], "0" * 12):
        with pytest.raises(NoNodeAnswers, match="gone"):
            await cache.get(short)
        assert (await tolerant.get(short), await read_statuses(client, short)) == (None, {504})


async def test_short_digest_is_refused_for_writes_batches_and_namespaces(cache, client, node, connect):
    short, hidden = ONE[:12], await connect(node, namespace=SECRET)
    for call in (cache.forget(short), cache.put(short, [1.0, 2.0]), cache.get_many([short]), hidden.get(short)):
        with pytest.raises(InvalidValue):
            await call
    for method in ("PUT", "DELETE"):
        assert (await client.request(method, f"/v1/features/{short}")).status == 400
    assert (await client.post("/v1/embeddings", json={"input": [f"sha256:{short}"] * 2})).status == 400
    assert await read_statuses(client, short, headers={NAMESPACE_HEADER: SECRET}) == {400}
    assert await cache.has(ONE)


async def test_version_in_the_name_must_not_conflict_or_invalidate(cache, client):
    await cache.put(ONE, [2.0, 0.0], encoder="mine@2")
    with pytest.raises(InvalidValue, match="conflicts"):
        await cache.get(ONE, encoder="mine@1", version=2)
    assert (await client.get(f"/v1/features/{ONE}?encoder=mine@1&version=2")).status == 400
    with pytest.raises(Refused, match="version to keep"):
        await cache.invalidate("mine@1")
    assert (await client.post("/v1/invalidations", json={"encoder": "mine@1", "clear": True})).status == 200
    assert [entry.version async for entry in cache.entries(encoder="mine")] == ["2"]


async def test_path_is_a_file_and_a_string_is_not(cache, node, tmp_path):
    path = tmp_path / "cat.jpg"
    path.write_bytes(b"cat")

    def check():
        with SyncClient(node.url) as blocking:
            assert blocking.get(path) is None
            key = blocking.encode(path).key
            for image in (path, key.digest.hex()[:12]):
                assert (blocking.get(image).key, blocking.has(image)) == (key, True)
            for call in (blocking.get, blocking.has, blocking.forget):
                with pytest.raises(InvalidValue, match="Path"):
                    call(str(path))
                with pytest.raises(FileNotFoundError):
                    call(tmp_path / ONE)
            assert (blocking.forget(path), blocking.has(path), blocking.forget(path)) == (True, False, False)

    await asyncio.to_thread(check)
    assert await cache.has(ONE)
