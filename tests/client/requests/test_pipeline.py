"""Runs sync and async, single and batch calls over every transport against a real node."""

from __future__ import annotations

import asyncio
import inspect
import os
import sys

import numpy as np
import pytest
from edgecache import Client, InvalidValue, Refused, SyncClient
from edgecache.client.transports.http import HttpTransport
from edgecache.client.transports.socket import SocketTransport

from ..shared_node import ENCODER, VALUES, limit_transports
from ..shared_node import url as url

# The round trips of a call, by the fastest transport available. Shared memory needs none.
HIT = {"shared memory": [], "socket": ["socket"], "http": ["http"]}
MISS = {"shared memory": ["socket"], "socket": ["socket"], "http": ["http"]}
PUT = MISS

batch_only = pytest.mark.parametrize("method", ["get_many"])
single_only = pytest.mark.parametrize("method", ["get"])


class Caller:
    """Gives both clients one interface and records the round trips of the latest call."""

    def __init__(self, client: Client | SyncClient, method: str) -> None:
        self.client = client
        self.method = method
        self.round_trips: list[str] = []

    async def call(self, name: str, *args, **options):
        self.round_trips.clear()
        result = getattr(self.client, name)(*args, **options)
        return await result if inspect.isawaitable(result) else result

    async def store(self, **options) -> bytes:
        digest = os.urandom(32)
        assert await self.call("put", digest, VALUES, **options) == 1
        for _ in range(2):  # A put may start a new resolver generation. Resolve the encoder and record its shape.
            await self.read(digest)
        return digest

    async def read(self, digest, **options):
        if self.method == "get":
            return await self.call("get", digest, **options)
        return (await self.call("get_many", [digest], **options)).get(digest)

    def undecided_miss(self, transport: str) -> list[str]:
        """Return the round trips of a miss that the node cannot rule out at once. Only batches then need HTTP."""
        return ["socket", "http"] if self.method == "get_many" and transport != "http" else MISS[transport]

    def spy(self, function, transport: str):
        def record(*args, **kwargs):
            self.round_trips.append(transport)
            return function(*args, **kwargs)

        return record


@pytest.fixture(params=list(HIT))
def transport(request) -> str:
    if request.param == "shared memory" and sys.platform != "linux":
        pytest.skip("shared memory requires Linux")
    return request.param


@pytest.fixture(params=["get", "get_many"])
def method(request) -> str:
    return request.param


@pytest.fixture
def namespace() -> str | None:
    return None


@pytest.fixture(params=[SyncClient, Client])
async def caller(request, url, transport, method, namespace, monkeypatch):
    """Yield a connected caller whose fastest transport is `transport`."""

    limit_transports(monkeypatch, transport)
    client = request.param(url, namespace=namespace, **ENCODER)
    caller = Caller(client, method)
    for owner, function in (
        (SocketTransport, SocketTransport.send_blocking),
        (SocketTransport, SocketTransport.send),
        (HttpTransport, HttpTransport.request),
    ):
        monkeypatch.setattr(
            owner, function.__name__, caller.spy(function, "http" if owner is HttpTransport else "socket")
        )
    try:
        digest = await caller.store()
        core = client._runner.core if isinstance(client, SyncClient) else client._core
        while not core.http.current_node._open_task.done():  # noqa: ASYNC110 (the task may belong to another loop)
            await asyncio.sleep(0.002)
        await caller.read(digest)
        yield caller
    finally:
        await caller.call("close")


@pytest.mark.slow
@pytest.mark.parametrize("namespace", [None, "a-namespace-secret"])
async def test_hit_uses_only_the_fastest_transport(caller, transport) -> None:
    digest = await caller.store()
    for spelling in (digest, digest.hex(), f"sha256:{digest.hex()}"):
        for copy in (True, False):
            features = await caller.read(spelling, copy=copy)
            assert caller.round_trips == HIT[transport]
            assert (features.key.digest, features.source, features.codec) == (digest, "memory", "int8")
            assert np.abs(features.array - VALUES).max() < 0.05


async def test_miss_queries_each_transport_once(caller, transport) -> None:
    assert await caller.read(os.urandom(32)) is None
    assert caller.round_trips == MISS[transport]
    assert await caller.read(await caller.store(), encoder="other") is None
    assert caller.round_trips == caller.undecided_miss(transport)


@pytest.mark.slow
async def test_fidelity_options_exclude_lossy_entries(caller, transport) -> None:
    lossy, lossless = await caller.store(), await caller.store(exact=True)
    for options in ({"exact": True}, {"min_fidelity": 0.99999999}):
        for _ in range(2):  # The node serves a repeated request on its fast path.
            assert np.array_equal((await caller.read(lossless, **options)).array, VALUES)
            assert caller.round_trips == HIT[transport]
            assert await caller.read(lossy, **options) is None
            assert caller.round_trips == caller.undecided_miss(transport)
    assert await caller.read(lossy, min_fidelity=0.9) is not None
    assert caller.round_trips == HIT[transport]


async def test_reuse_follows_a_link_only_after_a_miss(caller, transport) -> None:
    earlier, later = await caller.store(), os.urandom(32)
    assert (await caller.read(earlier, reuse=0.9)).reused_from is None
    assert caller.round_trips == HIT[transport]
    await caller.call("link", later, earlier, promise=0.95)
    assert await caller.read(later) is None
    assert await caller.read(later, reuse=0.99) is None
    assert (await caller.read(later, reuse=0.9)).reused_from == earlier.hex()
    assert caller.round_trips == (["http"] if transport == "http" else ["socket", "http"])


@pytest.mark.slow
async def test_invalid_arguments_are_rejected_even_on_a_hit(caller) -> None:
    digest = await caller.store()
    for name, value in (("reuse", 99), ("reuse", [1]), ("min_fidelity", -1), ("version", 1.5), ("encoder", "a b")):
        with pytest.raises(InvalidValue, match=name):
            await caller.read(digest, **{name: value})
        assert caller.round_trips == []
    for malformed in (digest[:-1], bytearray(digest), digest.hex()[:-1], digest.hex()[:-2] + "  ", "é" * 64, None):
        with pytest.raises(InvalidValue, match="digest"):
            await caller.read(malformed)
        assert caller.round_trips == []


@batch_only
async def test_batch_checks_the_length_of_each_digest(caller) -> None:
    digest = await caller.store()
    with pytest.raises(InvalidValue, match="digest"):
        await caller.call("get_many", [digest, digest[:-1], digest + b"\0"])


@batch_only
async def test_batch_keeps_the_callers_order_and_spelling(caller, transport) -> None:
    first, second = await caller.store(note={"grid": "4x4"}), await caller.store()
    for digests in ([first, second], [second, first.hex(), second, first]):
        assert list(await caller.call("get_many", iter(digests))) == list(dict.fromkeys(digests))
        assert caller.round_trips == HIT[transport]
    assert await caller.call("get_many", []) == {}
    assert caller.round_trips == []


@batch_only
async def test_large_batch_is_split(caller, transport) -> None:
    first, last = await caller.store(), await caller.store()
    hits = await caller.call("get_many", [first, *(os.urandom(32) for _ in range(300)), last])
    assert (list(hits), hits.unanswered) == ([first, last], frozenset())
    assert sorted(caller.round_trips) == sorted(2 * MISS[transport])


@single_only
@pytest.mark.parametrize("namespace", [None, "a-namespace-secret"])
async def test_put_and_has_take_one_round_trip(caller, transport) -> None:
    digest = os.urandom(32)
    for name, args, expected in (("has", (), False), ("put", (VALUES,), 1), ("has", (), True)):
        for _ in range(2):  # The node serves a repeated request on its fast path.
            assert await caller.call(name, digest, *args) == expected
            assert caller.round_trips == PUT[transport]
    place = await caller.call("held", digest)
    assert (place.source, place.encoder) == ("memory", "mine@1")


@pytest.mark.slow
@single_only
@pytest.mark.parametrize("namespace", [None, "a-namespace-secret"])
async def test_names_and_namespaces_stay_hidden_from_similarity_search(caller, namespace) -> None:
    for digest, is_searchable in ((os.urandom(32), namespace is None), ("name:private", False)):
        await caller.call("put", digest, VALUES)
        assert (await caller.read(digest, copy=False))._values.is_searchable == is_searchable


@single_only
async def test_put_above_the_socket_limit_uses_http(caller, transport) -> None:
    for tokens, round_trips in ((4095, PUT[transport]), (4096, ["http"])):
        values = np.random.default_rng(tokens).standard_normal((tokens, 64), np.float32)
        await caller.call("put", "name:large", values, exact=True)
        assert caller.round_trips == round_trips
        assert np.array_equal((await caller.read("name:large")).array, values)


@single_only
async def test_rejected_put_has_the_same_error_on_every_transport(caller) -> None:
    await caller.call("invalidate", "retired", "2", now=True)
    with pytest.raises(Refused, match="2 is current") as raised:
        await caller.call("put", os.urandom(32), VALUES, encoder="retired", version="1")
    [error] = await caller.call("put_many", {os.urandom(32): VALUES}, encoder="retired", version="1")
    assert (error.status, error.detail) == (409, raised.value.detail)


@single_only
async def test_put_many_batches_items_and_reports_errors_in_place(caller, transport) -> None:
    digests, buffer, counts = [os.urandom(32) for _ in range(33)], VALUES.copy(), []

    def items():
        yield from (("no digest", VALUES), (digests[0], VALUES * np.nan), None)
        for number, digest in enumerate([*digests, digests[-1]]):
            buffer[0, 0] = number
            yield digest, buffer

    results = await caller.call("put_many", items(), exact=True, progress=counts.append)
    assert [type(error) for error in results[:3]] == [InvalidValue] * 3
    assert (results[3:], sum(counts)) == ([1] * 34, 37)
    assert caller.round_trips == (["socket"] * 2 if PUT[transport] == ["socket"] else ["http"] * 2)
    assert [hit.array[0, 0] for hit in (await caller.call("get_many", digests)).values()] == [*range(32), 33]


@single_only
async def test_encode_many_computes_each_miss_once(caller, tmp_path) -> None:
    first, second, seen, counts = os.urandom(40), os.urandom(40), [], []

    def embed(image):
        seen.append(image)
        return VALUES * (1 / len(image))

    images = [first, second, second, b"", tmp_path / "missing.jpg"]
    results = await caller.call("encode_many", images, encode=embed, progress=counts.append)
    assert [hit.source for hit in results[:3]] == ["encoder", "encoder", "memory"]
    assert [type(error) for error in results[3:]] == [ZeroDivisionError, FileNotFoundError]
    assert (seen, sum(counts)) == ([first, second, b""], 5)


@single_only
@pytest.mark.parametrize("transport", ["socket"])
@pytest.mark.parametrize("name", ["put_many", "encode_many"])
async def test_bulk_calls_reject_bad_arguments_up_front(caller, name) -> None:
    assert await caller.call(name, []) == []
    for items, options in (("photo.jpg", {}), (7, {}), ([], {"progress": True}), ([], {"encoder": "a b"})):
        with pytest.raises(InvalidValue):
            await caller.call(name, items, **options)


def test_all_reads_accept_the_same_options() -> None:
    methods = (Client.get, Client.get_many, SyncClient.get, SyncClient.get_many)
    assert len({tuple(inspect.signature(method).parameters.values())[2:] for method in methods}) == 1
