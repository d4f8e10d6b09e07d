"""Clients that write and read until their standard input closes, and print each call as a line of JSON.

Run as `python -m tests.system.history_clients TRANSPORT NUMBER URL...`. A process restricts the library to one
transport, and runs a `SyncClient` and a `Client`. The `plain` transport instead sends bare requests, as curl would.
"""

from __future__ import annotations

import asyncio
import http.client
import inspect
import io
import itertools
import json
import random
import sys
import time
from hashlib import sha256
from types import SimpleNamespace
from urllib.parse import urlsplit

import numpy as np
from edgecache import Client, SyncClient
from edgecache.client.transports import socket
from edgecache.protocol.errors import EdgeCacheError

TRANSPORTS = ("memory", "socket", "network", "http", "plain")
SHARED_KEYS = 4
SHARED_INTERVAL_S, PRIVATE_INTERVAL_S = 0.1, 0.7
FAILOVER_S = 3.0
ENCODE_S = 0.3
PLAIN_TIMEOUT_S = 3.0


def digest(key):
    return sha256(key.encode()).hexdigest()


def features(value):
    return np.full((1, 4), value, np.float32)


def value_of(found):
    return None if found is None else int(found.array[0, 0])


class PlainClient:
    """One HTTP request per call, without failover or any header of the library."""

    def __init__(self, url):
        self.url = url

    def get(self, digest, *, encoder, version):
        body = self._request("GET", f"/v1/features/{digest}?encoder={encoder}&version={version}")
        return None if body is None else SimpleNamespace(array=np.load(io.BytesIO(body)))

    def put(self, digest, array, *, encoder, version, exact):
        np.save(file := io.BytesIO(), array)
        path = f"/v1/features/{digest}?encoder={encoder}&version={version}&exact={json.dumps(exact)}"
        return json.loads(self._request("PUT", path, file.getvalue()))["copies"]

    def forget(self, digest):
        self._request("DELETE", f"/v1/features/{digest}")

    def clear(self, encoder):
        self._request("POST", "/v1/invalidations", json.dumps({"encoder": encoder, "clear": True}).encode())

    def _request(self, method, path, body=None):
        connection = http.client.HTTPConnection(urlsplit(self.url).netloc, timeout=PLAIN_TIMEOUT_S)
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            if response.status >= 400 and response.status != 404:
                raise OSError(f"status {response.status}")
            return None if response.status == 404 else response.read()
        finally:
            connection.close()


class Caller:
    """Makes calls through a client of any kind, and prints what happened."""

    def __init__(self, name, client, number, urls):
        self._name, self._client, self._urls = name, client, urls
        self._rng = random.Random(name)
        self._values = itertools.count(number * 100_000 + 1)  # Exact in float32, and unique among the callers.

    async def run(self, is_stopped):
        await asyncio.gather(self._use_shared_keys(is_stopped), self._use_private_keys(is_stopped))
        if not isinstance(self._client, PlainClient) and inspect.isawaitable(closing := self._client.close()):
            await closing

    async def _use_shared_keys(self, is_stopped):
        """Overwrite, fill and read the keys that all callers share."""
        rng, fill = self._rng, self._get if isinstance(self._client, PlainClient) else self._fill
        while not is_stopped():
            await asyncio.sleep(rng.uniform(0, 2 * SHARED_INTERVAL_S))
            encoder, write = rng.choice([("kept", self._put), ("kept", self._put_many), ("filled", fill)])
            call = rng.choice([self._get, self._get, write, write, self._forget])
            await call(encoder, f"{encoder} {rng.randrange(SHARED_KEYS)}")

    async def _use_private_keys(self, is_stopped):
        """Write each new key twice in a row. If a paused node replays the first write, the final check sees it."""
        rng, encoders = self._rng, 0
        for number in itertools.takewhile(lambda _: not is_stopped(), itertools.count()):
            await asyncio.sleep(rng.uniform(0, 2 * PRIVATE_INTERVAL_S))
            key, started_at = f"{self._name} {number}", time.monotonic()
            first = rng.choice([self._put, self._put_many, self._forget, self._clear])
            encoder = f"{self._name}-{encoders}" if first == self._clear else "kept"
            await first(encoder, key)
            await rng.choice([self._put, self._forget] if first == self._put else [self._put])(encoder, key)
            if first == self._clear and time.monotonic() - started_at > FAILOVER_S:
                encoders += 1  # Another clear would hide a replay of this one.

    async def _clear(self, encoder, key):
        await self._call("clear", encoder, None, None, self._client.clear, encoder)

    async def _get(self, encoder, key):
        await self._call("get", encoder, key, None, self._client.get, digest(key), encoder=encoder, version="1")

    async def _put(self, encoder, key):
        value, options = next(self._values), {"encoder": encoder, "version": "1", "exact": True}
        await self._call("put", encoder, key, value, self._client.put, digest(key), features(value), **options)

    async def _put_many(self, encoder, key):
        """Put `key` and one of the shared keys in a batch."""
        if isinstance(self._client, PlainClient):
            await self._put(encoder, key)
            return
        values = {name: next(self._values) for name in (key, f"{encoder} {self._rng.randrange(SHARED_KEYS)}")}
        items = {digest(name): features(value) for name, value in values.items()}
        nodes, started_at = self._nodes(), time.monotonic()
        results = await _attempt(self._client.put_many, items, encoder=encoder, version="1", exact=True)
        for (name, value), result in zip(
            values.items(), results if isinstance(results, list) else [results] * 2, strict=False
        ):
            self._report("put", encoder, name, value, started_at, nodes, result)

    async def _forget(self, encoder, key):
        await self._call("delete", encoder, key, None, self._client.forget, digest(key))

    async def _fill(self, encoder, key):
        def encode(_):
            value = next(self._values)
            self._print("fill", encoder, key, value, time.monotonic(), self._nodes())
            time.sleep(ENCODE_S)
            return features(value)

        options = {"encode": encode, "encoder": encoder, "version": "1", "exact": True}
        await self._call("encode", encoder, key, None, self._client.encode, key.encode(), **options)

    async def _call(self, kind, encoder, key, value, method, /, *args, **options):
        nodes, started_at = self._nodes(), time.monotonic()
        self._report(kind, encoder, key, value, started_at, nodes, await _attempt(method, *args, **options))

    def _report(self, kind, encoder, key, value, started_at, nodes, result):
        if isinstance(result, Exception):
            outcome = {"error": repr(result)}
        else:
            value = value_of(result) if kind == "get" else value
            outcome = {"copies": result if kind == "put" else 0}
        self._print(kind, encoder, key, value, started_at, nodes | self._nodes(), **outcome)

    def _print(self, kind, encoder, key, value, started_at, nodes, **outcome):
        call = {"client": self._name, "kind": kind, "encoder": encoder, "key": key, "value": value}
        times = {"started_at": started_at, "ended_at": time.monotonic()}
        route = {"nodes": sorted(nodes), "transport": self._transport()}
        sys.stdout.write(json.dumps(call | times | route | outcome) + "\n")

    def _http(self):
        return (self._client._runner.core if isinstance(self._client, SyncClient) else self._client._core).http

    def _nodes(self):
        """Return the indices of the nodes that the client is using."""
        if isinstance(self._client, PlainClient):
            return {self._urls.index(self._client.url)}
        transport = self._http().current_node.socket
        return {
            self._urls.index(self._http().nodes.urls[0]),
            *([int(transport.endpoint.node.name[1:])] if transport else []),
        }

    def _transport(self):
        if isinstance(self._client, PlainClient):
            return "plain"
        return "http" if (transport := self._http().current_node.socket) is None else transport.kind


async def _attempt(method, /, *args, **options):
    """Return the result or the error of a call on any kind of client."""
    try:
        is_async = inspect.iscoroutinefunction(method)
        return await (method(*args, **options) if is_async else asyncio.to_thread(method, *args, **options))
    except (EdgeCacheError, OSError, http.client.HTTPException) as error:
        return error


def restrict_to(transport):
    """Make the library behave as it does where the faster transports are unavailable."""

    async def skip_shared_memory(_):
        pass

    if transport == "socket":
        socket.SocketTransport.attach = skip_shared_memory
    elif transport == "network":
        socket.HAS_ABSTRACT_SOCKETS = False
    elif transport == "http":
        socket.Endpoint.from_cluster = lambda *_, **__: None


async def main(transport, number, urls):
    restrict_to(transport)
    kinds = {"a": PlainClient, "b": PlainClient} if transport == "plain" else {"sync": SyncClient, "async": Client}
    callers = [
        Caller(f"{transport}-{name}", kind(urls[index % len(urls)]), index, urls)
        for index, (name, kind) in enumerate(kinds.items(), 2 * number)
    ]
    stop = asyncio.ensure_future(asyncio.to_thread(sys.stdin.read))
    await asyncio.gather(*(caller.run(stop.done) for caller in callers))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), sys.argv[3:]))
