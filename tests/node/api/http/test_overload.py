"""What HTTP callers and the client see of an overloaded encoder."""

import asyncio
import base64

import pytest
from edgecache import NoNodeAnswers, Overloaded, Refused
from edgecache.node.lookup.encoding import delegation
from edgecache.protocol.http import (
    DELEGATE_HEADER,
    HAS_IMAGE_HEADER,
    IMAGE_BYTES_HEADER,
    NAMESPACE_HEADER,
    PATIENCE_HEADER,
)

from tests.client.video.films import CORRIDOR, film
from tests.cluster import wait_until
from tests.fakes import FakeTier
from tests.node.api.busy_encoder import image, occupy, queue_of
from tests.node.lookup.helpers import KEY, PAYLOAD, tier_with
from tests.spies import watch

MIB = 1024 * 1024


@pytest.mark.parametrize("path", ["/v1/features", "/v1/similar"])
@pytest.mark.parametrize(("is_secured", "delegation"), [(True, "never"), (False, None)])
async def test_late_image_gets_a_503_with_its_own_code(cluster, serve, path, is_secured, delegation):
    node = await cluster.start(is_secured=is_secured)
    client = await serve(node)
    running = await occupy(node, lambda data: client.post(path, data=data, headers={PATIENCE_HEADER: "1"}))
    response = await client.post(path, data=image(b"late"), headers={PATIENCE_HEADER: "30000"})
    assert (response.status, (await response.json())["code"]) == (503, "encoder_overloaded")
    assert int(response.headers["Retry-After"]) > 100
    assert response.headers.get(DELEGATE_HEADER) == delegation
    node.encoder.gate.set()
    assert (await running).status == 200  # Its patience has cut nothing off.


@pytest.mark.parametrize("value", ["0", "2s", "600001"])
async def test_invalid_patience_is_rejected(client, value):
    response = await client.post("/v1/features", data=image(b""), headers={PATIENCE_HEADER: value})
    assert response.status == 400
    assert f"'{value}': expected an integer from 1 to 600000" in (await response.json())["detail"]


async def test_client_raises_an_error_that_is_also_a_timeout(node, connect):
    cache = await connect(node, timeout_s=30)
    running = await occupy(node, cache.encode)
    with pytest.raises(NoNodeAnswers, match="overloaded") as raised:
        await cache.encode(image(b"late"))
    error = raised.value
    assert (type(error), isinstance(error, Refused), error.code) == (Overloaded, True, "encoder_overloaded")
    node.encoder.gate.set()
    await running


async def test_default_timeout_waits_in_a_queue_from_which_watch_is_refused(node, connect, tmp_path, caplog):
    cache = await connect(node)
    running = await occupy(node, cache.encode)
    waiting = asyncio.ensure_future(cache.encode(image(b"patient")))
    await wait_until(lambda: queue_of(node).depth == 2)
    frames = cache.watch(film(tmp_path / "door.mp4", [CORRIDOR] * 3))
    frame = asyncio.ensure_future(anext(frames))
    await wait_until(lambda: "frames will be late or skipped" in caplog.text)
    frame.cancel()
    frames.close()
    node.encoder.gate.set()
    assert [each.source for each in await asyncio.gather(running, waiting)] == ["encoder"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("route", ["features", "embeddings"])
@pytest.mark.parametrize(("budget_bytes", "is_kept"), [(8 * MIB, True), (3 * MIB // 2, False)])
async def test_image_of_a_disconnected_caller_yields_its_turn_and_its_memory(node, serve, route, budget_bytes, is_kept):
    def post(data):
        if route == "features":
            return client.post("/v1/features", data=data)
        return client.post(
            "/v1/embeddings", json={"input": f"data:image/jpeg;base64,{base64.b64encode(data).decode()}"}
        )

    client = await serve(node, bodies_bytes_max=budget_bytes)
    nbytes = MIB if route == "features" else 700_000
    left, later = image(b"left", nbytes), image(b"later", nbytes)
    running = await occupy(node, post)
    leaving = asyncio.ensure_future(post(left))
    await wait_until(lambda: queue_of(node).depth == 2)
    leaving.cancel()
    await wait_until(lambda: queue_of(node).depth == 1)
    waiting = asyncio.ensure_future(post(later))
    await wait_until(lambda: queue_of(node).depth == 2)
    node.encoder.gate.set()
    assert [response.status for response in await asyncio.gather(running, waiting)] == [200, 200]
    await wait_until(lambda: node.encoder.images[1:] == [later, left][: 1 + is_kept])


async def test_large_image_is_refused_before_its_upload(node, connect, monkeypatch):
    cache = await connect(node, timeout_s=30)
    cached = image(b"cached", MIB)
    await cache.encode(cached)
    running = await occupy(node, cache.encode)
    uploads = watch(monkeypatch, node.lookup, "find_and_count")
    misses = node.stats.misses
    with pytest.raises(Overloaded, match="The encoder is overloaded: an image would take") as raised:
        await cache.encode(image(b"late", MIB))
    assert (raised.value.status, raised.value.retry_after_s > 100) == (503, True)
    assert (await cache.encode(cached)).source == "memory"
    assert (uploads.call_count, node.stats.misses) == (0, misses + 1)
    assert await cache.get(bytes(32)) is None
    node.encoder.gate.set()
    await running


@pytest.mark.parametrize(("state", "status"), [("has it", 200), ("lacks it", 503), ("is silent", 404)])
async def test_cloud_is_asked_only_before_a_refusal(cluster, serve, state, status):
    cloud = tier_with(PAYLOAD) if state == "has it" else FakeTier()
    cloud.is_known_missing = lambda key: state == "lacks it" and key in cloud.reads
    node = await cluster.start(cloud=cloud)
    client = await serve(node)
    headers = {PATIENCE_HEADER: "400" if state == "is silent" else "30000", "Prefer": "wait=0"}
    headers |= {HAS_IMAGE_HEADER: "true", IMAGE_BYTES_HEADER: str(MIB)}
    assert (await client.get(f"/v1/features/{bytes(32).hex()}", headers=headers)).status == 404
    assert not cloud.reads
    running = await occupy(node, lambda data: client.post("/v1/features", data=data))
    if state == "is silent":
        cloud.gate.clear()
    assert (await client.get(f"/v1/features/{KEY.digest.hex()}", headers=headers)).status == status
    assert KEY.packed in cloud.reads
    cloud.gate.set()
    node.encoder.gate.set()
    await running


@pytest.mark.parametrize("value", ["0", "2MB", "1000000000"])
async def test_invalid_image_size_is_rejected(client, value):
    response = await client.get(f"/v1/features/{bytes(32).hex()}", headers={IMAGE_BYTES_HEADER: value})
    assert response.status == 400
    assert f"'{value}': expected an integer from 1 to 999999999" in (await response.json())["detail"]


async def test_delegated_image_is_not_hashed_again(cluster, serve, monkeypatch):
    node = await cluster.start(encoder=None)
    await cluster.add_peer(node)
    hashes = watch(monkeypatch, delegation, "digest_of")
    response = await (await serve(node)).post("/v1/features", data=image(b"new"), headers={NAMESPACE_HEADER: "n" * 32})
    assert (response.status, node.stats.delegated_out, hashes.call_count) == (200, 1, 0)
