"""The chains of calls in contributing/architecture.md are those that a node runs."""

import io
import re
import sys
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import Mock

import numpy as np
import pytest
from edgecache.protocol import messages
from edgecache.protocol import payload as payloads
from edgecache.protocol.connection import RequestReceived
from edgecache.protocol.http import UNBOUND_KEY
from edgecache.protocol.keys import FeatureKey, digest_of

from tests.cluster import wait_until
from tests.fakes import OWN
from tests.node.tiers.disk.helpers import open_real_store

PAGE = (Path(__file__).parents[2] / "contributing/architecture.md").read_text()
IMAGE = b"an image"
ENTRY = payloads.encode(np.ones((4, 8), np.float32), FeatureKey(digest_of(IMAGE), OWN))
PATH = f"/v1/features/{ENTRY.key.digest.hex()}"


def read_chain(start):
    """Return the functions in the line of the page that begins with `start`."""
    (line,) = (line for line in PAGE.splitlines() if line.startswith(start))
    return re.findall(r"`(\w+\.\w+)`", line)


@contextmanager
def expect_chain(start):
    """Check that the block calls the methods of a chain in order."""
    chain = read_chain(start)
    assert len(chain) > 2
    called = []

    def on_event(frame, event, _):
        if event == "call" and len(called) < len(chain):
            owner, method = chain[len(called)].split(".")
            if frame.f_code.co_name == method and type(frame.f_locals.get("self")).__name__ == owner:
                called.append(f"{owner}.{method}")

    previous = sys.getprofile()
    sys.setprofile(on_event)
    try:
        yield
    finally:
        sys.setprofile(previous)
    assert called == chain


@pytest.fixture
async def disk(tmp_path):
    return await open_real_store(tmp_path)


@pytest.fixture
async def node(cluster, disk):
    return await cluster.start(disk=disk)


async def test_get_from_a_cold_disk_follows_the_page(client, disk, monkeypatch):
    disk.put(ENTRY.key.packed, ENTRY.data)
    await disk.flush()
    monkeypatch.setattr(disk, "get_nowait", lambda key: None)
    with expect_chain("> `FeaturesApi.get`"):
        assert (await client.get(PATH)).status == 200


async def test_get_from_the_page_cache_follows_the_page(client, disk):
    disk.put(ENTRY.key.packed, ENTRY.data)
    await disk.flush()
    if disk.get_nowait(ENTRY.key.packed) is None:
        pytest.skip("this file system does not support RWF_NOWAIT")
    with expect_chain("| A disk hit in the page cache"):
        assert (await client.get(PATH)).status == 200


async def test_get_from_a_peer_follows_the_page(cluster, node, client):
    (await cluster.add_peer(node)).store.put(ENTRY)
    with expect_chain("| A peer's hit"):
        assert (await client.get(PATH)).status == 200


async def test_upload_follows_the_page(client):
    with expect_chain("| An uploaded image"):
        assert (await client.post("/v1/features", data=IMAGE)).status == 200


async def test_put_follows_the_page(cluster, node, client, disk):
    await cluster.add_peer(node)
    np.save(body := io.BytesIO(), ENTRY.array())
    with expect_chain("> `WritesApi.put`"):
        assert (await client.put(PATH, data=body.getvalue(), params={"encoder": "mine"})).ok
        await disk.flush()


async def send_on_socket(node, request, blob=b""):
    """Hand `request` to the node as a local client's connection does, and return the response's message."""
    protocol = Mock(remote=("", 0))
    protocol.connection.pending_bytes = 0
    node.client_handler.handle(protocol, RequestReceived(1, request, memoryview(blob)))
    await wait_until(lambda: protocol.connection.send_response.called)
    return protocol.connection.send_response.call_args.args[1]


async def test_get_on_the_socket_follows_the_page(cluster, node):
    (await cluster.add_peer(node)).store.put(ENTRY)
    with expect_chain("| A get on the socket"):
        response = await send_on_socket(node, messages.ClientLookup(ENTRY.key.digest, OWN.name, "", -1.0))
    assert isinstance(response, messages.Located)


async def test_put_on_the_socket_follows_the_page(node):
    unbound = payloads.encode(ENTRY.array(), UNBOUND_KEY)
    request = messages.ClientPut([messages.PutItem(ENTRY.key.digest, unbound.nbytes)], "mine", "1")
    with expect_chain("A put on the socket"):
        response = await send_on_socket(node, request, unbound.data)
    assert response.copies == [1]
