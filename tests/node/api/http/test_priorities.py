"""Every kind of bulk job fills the encoder's lanes through the window, and stays behind interactive requests."""

import asyncio
import base64

import pytest
from edgecache.node.api.http import request_memory
from edgecache.node.monitoring import health
from edgecache.protocol.errors import EncoderBusy
from edgecache.protocol.http import PRIORITY_HEADER, WINDOW_BYTES_HEADER

from tests.cluster import wait_until

IMAGES = [b"\xff\xd8\xff %3d" % number for number in range(60)]
URLS = [f"data:image/jpeg;base64,{base64.b64encode(image).decode()}" for image in IMAGES]
BULK = {PRIORITY_HEADER: "bulk"}


def count_queued(node):
    """Return the number of images that are in the encoder, or are interactive and wait for it."""
    return node.encoders.local.find_queue(node.versions.registry.own.digest).depth


@pytest.mark.parametrize("job", ["encode_many", "embeddings"])
async def test_job_grows_to_the_lanes_and_lets_a_single_image_pass(node, client, connect, job):
    encoder, cache = node.encoder, await connect(node)

    async def encode(image, original=encoder.encode):
        if len(encoder.images) == 20:
            encoder.gate.clear()
        return await original(image)

    encoder.lanes, encoder.encode = 12, encode
    call = cache.encode_many(IMAGES) if job == "encode_many" else client.post("/v1/embeddings", json={"input": URLS})
    running = asyncio.ensure_future(call)
    await wait_until(lambda: len(encoder.images) >= 32)
    single = asyncio.ensure_future(cache.encode(b"single"))
    await wait_until(lambda: count_queued(node) == 13)
    encoder.gate.set()
    await asyncio.gather(running, single)
    assert encoder.images[32] == b"single"
    assert sorted(encoder.images) == sorted([*IMAGES, b"single"])


async def test_header_makes_several_inputs_interactive(node, client):
    node.encoder.lanes = 1
    node.encoder.gate.clear()
    call = client.post("/v1/embeddings", json={"input": URLS[:3]}, headers={PRIORITY_HEADER: "interactive"})
    running = asyncio.ensure_future(call)
    await wait_until(lambda: count_queued(node) == 3)
    node.encoder.gate.set()
    assert (await running).status == 200


async def test_bulk_images_leave_request_memory_for_others(node, client, monkeypatch):
    monkeypatch.setattr(request_memory, "BULK_BYTES_MIN", 0)
    node.encoder.gate.clear()

    def post(image, headers):
        return asyncio.ensure_future(client.post("/v1/features", data=image.ljust(100_000, b"\0"), headers=headers))

    bulk = [post(image, BULK) for image in IMAGES[:5]]
    await wait_until(lambda: len(node.encoder.images) >= 2)
    single = post(IMAGES[5], {})
    await wait_until(lambda: IMAGES[5].ljust(100_000, b"\0") in node.encoder.images)
    assert len(node.encoder.images) == 3
    node.encoder.gate.set()
    assert (await single).status == 200
    assert {response.headers[WINDOW_BYTES_HEADER] for response in await asyncio.gather(*bulk)} == {str(2**20 // 4)}


@pytest.mark.parametrize("has_disk", [True, False])
async def test_bulk_image_borrows_memory_only_if_the_disk_keeps_every_entry(node, client, monkeypatch, has_disk):
    loans = []

    async def lend(nbytes):
        loans.append(nbytes)

    monkeypatch.setattr(node.resizer, "lend", lend)
    monkeypatch.setattr(type(node.store), "keeps_all_on_disk", has_disk)
    for headers in BULK, {}:
        assert (await client.post("/v1/features", data=IMAGES[0], headers=headers)).status == 200
    assert loans == [request_memory.BULK_COPIES * len(IMAGES[0])] * has_disk


async def test_full_encoder_is_reported_as_an_issue(node, client, monkeypatch):
    monkeypatch.setattr(health, "REFUSING_MIN_S", 0)
    node.encoder.error = EncoderBusy("64 images are queued")
    assert (await client.post("/v1/features", data=IMAGES[0])).status == 503
    issues = (await (await client.get("/v1/cluster")).json())["node"]["issues"]
    assert [issue["summary"] for issue in issues] == ["The encoder is overloaded"]


async def test_unknown_priority_is_rejected(client):
    response = await client.post("/v1/features", data=IMAGES[0], headers={PRIORITY_HEADER: "low"})
    assert response.status == 400
    assert "'low': expected interactive or bulk" in (await response.json())["detail"]
