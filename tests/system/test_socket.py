"""Clients use the socket transport where they can and fall back to HTTP."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from hashlib import sha256
from urllib.parse import urlsplit

import numpy as np
import pytest
from edgecache import Client, SyncClient
from edgecache.client.transports import socket as direct
from edgecache.client.transports.http import HttpTransport
from edgecache.client.transports.socket import BlockingConnection, Endpoint
from edgecache.common.network.cluster_key import create_key_file, read_keys, rotate
from edgecache.common.network.local import HAS_ABSTRACT_SOCKETS, ClientDialer, unix_address
from edgecache.protocol import messages, native
from edgecache.protocol.features import Source

from tests.python_calls import calls_of
from tests.system.nodes import Nodes as Processes
from tests.system.nodes import until

# The maximum number of Python calls for one hit, and for a batch of eight.
ONE_MAX, EIGHT_MAX = 85, 400 if native.is_built else 450
DIGESTS = [sha256(bytes([n])).digest() for n in range(8)]
ENCODER_ARGS = {"encoder": "mine", "version": "1"}


def features(n: int, dim: int = 128):
    return np.random.default_rng(n).standard_normal((4, dim)).astype(np.float32)


@pytest.fixture
def node(nodes: Processes):
    return nodes.start("--no-encoder", "--no-mdns")


@pytest.fixture
def forbid_http(monkeypatch):
    """Return a function that makes any further HTTP request fail."""

    async def refuse(*_, **__):
        raise AssertionError("unexpected HTTP request")

    return lambda: monkeypatch.setattr(HttpTransport, "request", refuse)


def filled(client: SyncClient) -> None:
    for n, digest in enumerate(DIGESTS):
        client.put(digest, features(n), **ENCODER_ARGS)
    until(lambda: client._runner.core.http.current_node.socket is not None, "the socket transport is open")


def test_memory_hit_avoids_http(node, forbid_http) -> None:
    with SyncClient(node.url) as client:
        filled(client)
        forbid_http()
        found = client.get(DIGESTS[3], **ENCODER_ARGS)
        assert (found.source, found.key.digest) == (Source.MEMORY, DIGESTS[3])
        assert np.abs(found.array - features(3)).max() < 0.05
        batch = client.get_many(DIGESTS[::-1], encoder="mine")
        assert list(batch) == DIGESTS[::-1]
        assert all(np.array_equal(batch[digest].array, client.get(digest, **ENCODER_ARGS).array) for digest in DIGESTS)


async def test_async_client_uses_the_socket(node, forbid_http) -> None:
    async with Client(node.url) as client:
        await client.put(DIGESTS[0], features(0), **ENCODER_ARGS)
        await client._core.http.current_node._open_task
        forbid_http()
        assert (await client.get(DIGESTS[0], **ENCODER_ARGS)).source is Source.MEMORY
        assert list(await client.get_many(DIGESTS[:1], **ENCODER_ARGS)) == DIGESTS[:1]


def test_memory_miss_falls_back_to_http(node) -> None:
    with SyncClient(node.url) as client:
        filled(client)
        assert client.get(sha256(b"unknown").digest(), **ENCODER_ARGS) is None
        assert client.get(DIGESTS[0], encoder="mine", min_fidelity=0.999999999) is None
        assert client.get(DIGESTS[0], encoder="another") is None
        assert list(client.get_many([*DIGESTS, sha256(b"unknown").digest()], **ENCODER_ARGS)) == DIGESTS
        client.forget(DIGESTS[0])
        assert client.get(DIGESTS[0], **ENCODER_ARGS) is None
        client.invalidate("mine", "2")
        assert client.get(DIGESTS[1], encoder="mine") is None


def test_namespaces_are_isolated(node, forbid_http) -> None:
    secret = "a-secret-of-its-own"
    with SyncClient(node.url, namespace=secret) as owner, SyncClient(node.url) as other:
        filled(owner)
        assert other.get(DIGESTS[0], **ENCODER_ARGS) is None
        forbid_http()
        assert owner.get(DIGESTS[0], **ENCODER_ARGS).source is Source.MEMORY


def test_threads_and_a_forked_process_share_a_client(node) -> None:
    with SyncClient(node.url) as client:
        filled(client)
        errors = []

        def read_repeatedly(n: int) -> None:
            expected = client.get(DIGESTS[n], **ENCODER_ARGS).array
            errors.extend(
                n for _ in range(100) if not np.array_equal(client.get(DIGESTS[n], **ENCODER_ARGS).array, expected)
            )

        threads = [threading.Thread(target=read_repeatedly, args=(n,)) for n in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert not errors
        if (child := os.fork()) == 0:
            os._exit(0 if all(client.get(digest, **ENCODER_ARGS) is not None for digest in DIGESTS) else 1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert client.get(DIGESTS[0], **ENCODER_ARGS) is not None


# Each fork decodes the node's responses for the first time. Frequent switches between threads widen the race.
CLIENTS_IN_THREADS = """
import os, sys, threading
from concurrent.futures import ThreadPoolExecutor
from edgecache import SyncClient

def get(digest):
    with SyncClient(sys.argv[1], encoder="mine", version="1", timeout_s=60) as cache:
        barrier.wait()
        return cache.get(digest) is not None

barrier = threading.Barrier(len(sys.argv[2:]))
for _ in range(20):
    if os.fork() == 0:
        sys.setswitchinterval(1e-5)
        os._exit(0 if all(ThreadPoolExecutor(barrier.parties).map(get, sys.argv[2:])) else 1)
    print(os.waitstatus_to_exitcode(os.wait()[1]), flush=True)
"""


@pytest.mark.slow
def test_threads_can_each_start_a_client(node) -> None:
    """Before 0.23, msgspec crashed the process if two threads converted a struct for the first time."""
    with SyncClient(node.url) as client:
        filled(client)
    command = [sys.executable, "-c", CLIENTS_IN_THREADS, node.url, *(digest.hex() for digest in DIGESTS)]
    assert subprocess.check_output(command, text=True).split() == ["0"] * 20


def test_client_reconnects_after_node_restart(nodes: Processes, node, forbid_http) -> None:
    with SyncClient(node.url) as client:
        filled(client)
        assert client.get(DIGESTS[0], **ENCODER_ARGS) is not None
        node.kill()
        nodes.start("--no-encoder", "--no-mdns", "--listen", urlsplit(node.url).netloc)
        assert client.get(DIGESTS[0], **ENCODER_ARGS) is None  # it has no disk
        filled(client)
        forbid_http()
        assert client.get(DIGESTS[0], **ENCODER_ARGS).source is Source.MEMORY


@pytest.mark.skipif(sys.platform != "linux", reason="abstract sockets are Linux's")
def test_local_socket_allows_only_lookups(nodes: Processes) -> None:
    create_key_file(nodes.directory / "key")
    node = nodes.start("--no-encoder", "--no-mdns", "--cluster-key", str(nodes.directory / "key"))
    with SyncClient(node.url) as client:
        filled(client)
        endpoint = Endpoint.from_cluster(node.url, client.cluster())
    assert endpoint.addresses == (unix_address(endpoint.node.id, endpoint.node.boot),), (
        "the peer port accepts only members"
    )
    wire = BlockingConnection(endpoint, endpoint.addresses[0], ClientDialer())
    assert isinstance(wire.send(messages.ClientGet(DIGESTS[0], "mine", "1"))[0], messages.Found)
    for request in (messages.Drop([DIGESTS[0]]), messages.GetState(), messages.Leave()):
        with pytest.raises(Exception, match="this socket only accepts"):
            BlockingConnection(endpoint, endpoint.addresses[0], ClientDialer()).send(request)
    assert isinstance(wire.send(messages.ClientGet(DIGESTS[0], "mine", "1"))[0], messages.Found)


def test_remote_client_with_the_key_uses_tls(nodes: Processes, forbid_http, monkeypatch) -> None:
    monkeypatch.setattr(direct, "HAS_ABSTRACT_SOCKETS", False)  # as on another device
    key, other_key = nodes.directory / "key", nodes.directory / "other-key"
    create_key_file(key)
    create_key_file(other_key)
    node = nodes.start("--no-encoder", "--no-mdns", "--cluster-key", str(key))
    rotate(key)  # The client's key file is newer than the node's, so both keys are tried.
    with SyncClient(node.url, cluster_key=key) as client:
        filled(client)
        cluster = client.cluster()
        forbid_http()
        assert client.get(DIGESTS[0], **ENCODER_ARGS).source is Source.MEMORY
        assert list(client.get_many(DIGESTS, **ENCODER_ARGS)) == DIGESTS
    assert Endpoint.from_cluster(node.url, cluster) is None, "the socket transport needs the key"
    endpoint = Endpoint.from_cluster(node.url, cluster, has_key=True)
    with pytest.raises(ConnectionRefusedError, match="its certificate was not made with this cluster key"):
        BlockingConnection(endpoint, endpoint.addresses[0], ClientDialer(read_keys(other_key)))


def test_different_node_at_the_same_address_is_not_queried(nodes: Processes, node) -> None:
    with SyncClient(node.url) as client:
        endpoint = Endpoint.from_cluster(node.url, client.cluster())
    other = nodes.start("--no-encoder", "--no-mdns")
    with SyncClient(other.url) as client:
        other_endpoint = Endpoint.from_cluster(other.url, client.cluster())
    with pytest.raises(Exception, match="a different node is listening at this address"):
        BlockingConnection(endpoint, other_endpoint.addresses[-1], ClientDialer())
    with socket.create_server(("127.0.0.1", 0)) as unresponsive, pytest.raises((TimeoutError, BlockingIOError)):
        BlockingConnection(endpoint, unresponsive.getsockname(), ClientDialer())


def test_hit_makes_few_python_calls(node) -> None:
    with SyncClient(node.url) as client:
        filled(client)
        direct = client._runner.core.http.current_node.socket
        until(lambda: not HAS_ABSTRACT_SOCKETS or direct.memory is not None, "the node's memory is open")
        direct.memory = None  # only the socket is left
        client.get_many(DIGESTS, **ENCODER_ARGS)
        assert calls_of(lambda: client.get(DIGESTS[0], **ENCODER_ARGS).array) <= ONE_MAX
        assert (
            calls_of(lambda: [result.array for result in client.get_many(DIGESTS, **ENCODER_ARGS).values()])
            <= EIGHT_MAX
        )
