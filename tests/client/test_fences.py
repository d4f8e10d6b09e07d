"""Fences and fills through real clients, on the socket and over HTTP."""

import os
import time
from urllib.request import urlopen

import edgecache
import pytest
from edgecache import SyncClient
from edgecache.client.read_through import read_through
from edgecache.client.transports import http
from edgecache.protocol.fences import STAMPS_PER_S, WINDOW_S
from edgecache.protocol.http import CLOCK_HEADER, LEAD_HEADER
from edgecache.protocol.keys import digest_of

from tests.system.nodes import until

from .shared_node import ENCODER, VALUES, limit_transports
from .shared_node import url as url


@pytest.fixture(params=["socket", "http"])
def cache(url, request, monkeypatch):
    limit_transports(monkeypatch, request.param)
    with SyncClient(url, **ENCODER) as client:
        client.put(os.urandom(32), VALUES)
        until(lambda: request.param == "http" or client._runner.core.http.current_node.socket, "the socket is open")
        yield client


@pytest.fixture
def user(url):
    with SyncClient(url, **ENCODER) as client:
        yield client


@pytest.mark.parametrize("action", ["forget", "clear"])
@pytest.mark.parametrize("is_batch", [False, True])
def test_delete_during_a_computation_wins_and_the_next_computation_is_stored(cache, user, action, is_batch):
    image, calls = os.urandom(40), []
    user.put(other := os.urandom(32), VALUES, encoder="bystander", version="1")

    def model(_):
        if not calls:
            user.forget(digest_of(image)) if action == "forget" else user.clear(ENCODER["encoder"])
        calls.append(1)
        return VALUES

    for is_stored in (False, True):
        cache.encode_many([image], encode=model) if is_batch else cache.encode(image, encode=model)
        assert cache.has(digest_of(image)) == is_stored
    assert cache.has(other, encoder="bystander", version="1")


def test_clear_during_a_cached_call_wins_and_the_next_call_is_stored(cache, user):
    name, calls = os.urandom(8).hex(), []

    @edgecache.cached(name=name, version="1", client=cache, ignore="calls")
    def model(text):
        if not calls:
            user.clear(f"function:{name}")
        calls.append(text)
        return VALUES

    for _ in range(3):
        model("photo")
        cache.stats()
    assert len(calls) == 2


def test_write_with_an_outdated_clock_is_sent_again(cache):
    clock, digest = cache._runner.core.http.clock, os.urandom(32)
    for write in (lambda: cache.put(digest, VALUES), lambda: cache.forget(digest)):
        clock._offset -= 3600 * STAMPS_PER_S
        assert write()
    assert not cache.has(digest)


def test_expired_write_has_no_effect(cache, monkeypatch):
    monkeypatch.setattr(http, "FENCES_MAX", 1)
    cache.put(digest := os.urandom(32), VALUES)
    cache._runner.core.http.clock._offset -= 3600 * STAMPS_PER_S
    with pytest.raises(edgecache.Refused, match="too long to arrive"):
        cache.forget(digest)
    assert cache.has(digest)


def test_writes_that_fail_quickly_keep_the_nodes_clock_within_one_window(cache, url):
    clock, digest = cache._runner.core.http.clock, os.urandom(32)
    for _ in range(8):
        clock.abandon(fence := clock.fence(1, time.monotonic()), time.monotonic())
        assert cache.put(digest, VALUES)
        with urlopen(f"{url}/v1/cluster") as response:
            assert int(response.headers[CLOCK_HEADER]) > fence.ceiling
            assert int(response.headers[LEAD_HEADER]) < (WINDOW_S + 0.1) * STAMPS_PER_S


def test_fill_whose_miss_was_evicted_does_not_undo_a_delete(cache, user, monkeypatch):
    monkeypatch.setattr(read_through, "MISSES_MAX", 4)

    @edgecache.cached(name=(name := os.urandom(8).hex()), version="1", client=cache, ignore="calls")
    def model(text):
        calls.append(text)
        if calls == ["slow"]:
            user.clear(f"function:{name}")
            for _ in range(10):
                cache.encode(os.urandom(40), encode=lambda _: VALUES)
        return VALUES

    calls = []
    for _ in range(3):
        model("slow")
        cache.stats()
    assert len(calls) == 2
