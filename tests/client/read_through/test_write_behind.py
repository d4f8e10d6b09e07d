"""Deferred writes of the sync client, with the timer disabled so that only a flush sends them."""

from __future__ import annotations

import os
import subprocess
import threading
from types import SimpleNamespace

import numpy as np
import pytest
from edgecache import InvalidValue, SyncClient
from edgecache.client import runner
from edgecache.client.core import encoding
from edgecache.client.read_through import write_behind
from edgecache.protocol.keys import digest_of

from tests import forks
from tests.system.nodes import until

from ..shared_node import ENCODER, VALUES
from ..shared_node import url as url


@pytest.fixture
def cache(url, monkeypatch):
    monkeypatch.setattr(write_behind, "LINGER_S", 3600)
    monkeypatch.setattr(encoding, "WRITE_BEHIND_MODEL_MAX_S", 3600)
    with SyncClient(url, encode=lambda image: VALUES * (1 if image else np.nan), **ENCODER) as client:
        client.encode(os.urandom(40))  # A function's first output is never deferred.
        until(lambda: client._runner.core.http.current_node.socket, "the socket is open")
        yield client


@pytest.fixture
def other(url):
    with SyncClient(url, **ENCODER) as client:
        yield client


def encode_new(cache: SyncClient) -> bytes:
    return cache.encode(os.urandom(40)).key.digest


def test_client_reads_its_own_writes(cache, other) -> None:
    for read in (cache.has, cache.held, cache.get, lambda digest: cache.get_many([digest])):
        digest = encode_new(cache)
        assert not other.has(digest)
        assert read(digest)
    image = os.urandom(40)
    assert [cache.encode(image).source for _ in range(2)] == ["encoder", "memory"]


def test_deferred_write_does_not_overtake_later_writes(cache, other) -> None:
    assert cache.forget(deleted := encode_new(cache))
    cache.put(replaced := encode_new(cache), [1.0] * 128)
    image = os.urandom(40)
    cache.put_many((cache.encode(each).key.digest, [1.0] * 128) for each in [image])
    cache.close()
    assert not other.has(deleted)
    assert other.get(replaced).shape == other.get(digest_of(image)).shape == (1, 128)


def test_full_queue_writes_through_and_close_flushes(cache, other, monkeypatch) -> None:
    monkeypatch.setattr(write_behind, "PENDING_MAX", 40)
    digests = [encode_new(cache) for _ in range(write_behind.PENDING_MAX + 1)]
    assert list(other.get_many(digests)) == digests[-1:]
    cache.close()
    assert list(other.get_many(digests)) == digests


def test_idle_client_sends_its_writes(cache, other, monkeypatch) -> None:
    monkeypatch.setattr(write_behind, "LINGER_S", 0)
    digest = encode_new(cache)
    until(lambda: other.has(digest), "the write arrives")


@pytest.mark.parametrize(
    ("module", "limit"), [(encoding, "WRITE_BEHIND_MODEL_MAX_S"), (write_behind, "PENDING_BYTES_MAX")]
)
def test_slow_models_and_large_features_write_through(cache, other, monkeypatch, module, limit) -> None:
    monkeypatch.setattr(module, limit, -1)
    assert other.has(encode_new(cache))


def test_worker_process_writes_through(cache, other, url, monkeypatch) -> None:
    monkeypatch.setattr(runner, "_importer_pid", 0)
    with SyncClient(url, encode=lambda _: VALUES, **ENCODER) as worker:
        assert all(other.has(encode_new(worker)) for _ in range(2))


def test_invalid_output_raises_in_the_call(cache) -> None:
    with pytest.raises(InvalidValue):
        cache.encode(b"")


def test_exit_without_close_flushes(url, other) -> None:
    program = f"""
import edgecache, edgecache.client.read_through.write_behind as queue
queue.LINGER_S, queue.IDLE_POLLS_MAX = 0.2, 1
cache = edgecache.SyncClient({url!r}, encode=lambda _: [1.0] * 128, **{ENCODER})
cache.encode(b"first")
while not cache._runner.core.http.current_node.socket:
    cache.stats()
cache.encode(b"last")
assert cache._runner.writes.pending
"""
    assert subprocess.run([forks.EDGECACHE.python, "-c", program], capture_output=True, check=True).stderr == b""
    assert other.has(digest_of(b"last"))


def test_deferred_write_does_not_replace_the_put_of_another_client(cache, other) -> None:
    replaced, untouched = encode_new(cache), encode_new(cache)
    other.put(replaced, [1.0] * 128)
    cache.close()
    assert other.get(replaced).shape == (1, 128)
    assert other.has(untouched)


def test_deferred_write_does_not_undo_a_delete_and_the_image_stays_cacheable(cache, other) -> None:
    kept = cache.encode(os.urandom(40)).key.digest
    digest = cache.encode(image := os.urandom(40)).key.digest
    other.forget(digest)
    assert not cache.has(digest)
    assert cache.has(kept)
    cache.encode(image)
    assert cache.has(digest)


def test_hung_node_delays_only_one_wait_until_it_responds(monkeypatch):
    def store(digest):
        assert queue.offer([SimpleNamespace(digest=digest, options=SimpleNamespace(**ENCODER), input_bytes=1)])
        queue.wait()
        return len(queue.pending)

    responds = threading.Event()
    queue = write_behind.WriteBehind(lambda fills: responds.wait(10))
    monkeypatch.setattr(write_behind, "WAIT_TIMEOUT_S", 0.01)
    assert store(b"first") == 1
    monkeypatch.setattr(write_behind, "WAIT_TIMEOUT_S", 3600)
    assert store(b"second") == 2
    responds.set()
    queue.flush()
    assert store(b"third") == 0
    queue.close()
