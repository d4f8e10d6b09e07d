"""POST /v1/features:batchPut."""

import pytest
from edgecache.protocol.http import FENCE_HEADER, NAMESPACE_HEADER, UNBOUND_BATCH

from .batches import batch, features

PATH = "/v1/features:batchPut?encoder=mine&version=1"
HEADERS = {"Content-Type": UNBOUND_BATCH}


@pytest.fixture(autouse=True)
def _stop_quickly(monkeypatch):
    """A refused body never completes, and the server would wait for it when it stops."""
    monkeypatch.setattr("edgecache.node.api.http.server.SHUTDOWN_TIMEOUT_S", 0.05)


async def test_valid_items_share_a_stamp_and_the_others_get_no_copies(client, node):
    response = await client.post(
        PATH, data=batch(features(), features()[::-1], features(9), features()), headers=HEADERS
    )
    assert await response.json() == {"copies": [1, 0, 0, 1], "version": "1", "warning": "", "overtaken": []}
    first, second = node.store.memory
    assert first.stamp == second.stamp > 0


@pytest.mark.parametrize(
    ("body", "headers", "status", "text"),
    [
        (b"", {}, 422, "ClientPut cannot be decoded"),
        (b"\xff" * 100, {}, 422, "ClientPut cannot be decoded"),
        (batch(features())[:-1], {}, 422, "its blob has"),
        (batch(*[features()] * 257), {}, 422, "256"),
        (batch(*[bytes(600_000)] * 2), {}, 413, "limit"),
        (batch(features()), {"Content-Type": "text/plain"}, 415, UNBOUND_BATCH),
        (batch(features()), {NAMESPACE_HEADER: "a-namespace-secret"}, 400, "salted"),
        (batch(features(), features()), {FENCE_HEADER: "1 0 5"}, 412, "Send it again"),
    ],
    ids=range(8),
)
async def test_bad_batch_stores_nothing(client, node, body, headers, status, text):
    response = await client.post(PATH, data=body, headers=HEADERS | headers)
    assert (response.status, len(node.store.memory)) == (status, 0)
    assert text in await response.text()


async def test_durable_batch_without_a_disk_reports_no_copies(client):
    response = await client.post(f"{PATH}&durable=true", data=batch(features(), features()), headers=HEADERS)
    assert (await response.json())["copies"] == [0, 0]
