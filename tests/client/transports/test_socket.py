"""Tests which puts the socket carries to a node on another device."""

import os

import numpy as np
from edgecache import SyncClient
from edgecache.client.sync import get_runner
from edgecache.client.transports import socket
from edgecache.client.transports.http import HttpTransport

from tests.client.shared_node import ENCODER, VALUES
from tests.client.shared_node import url as url
from tests.system.nodes import until


def test_put_that_could_outlast_its_fence_uses_http(url, monkeypatch):
    monkeypatch.setattr(socket, "HAS_ABSTRACT_SOCKETS", False)
    monkeypatch.setattr(socket, "is_loopback_url", lambda _: False)
    methods = []

    def record(self, method, *arguments, request=HttpTransport.request, **options):
        methods.append(method)
        return request(self, method, *arguments, **options)

    with SyncClient(url, **ENCODER) as cache:
        cache.stats()
        until(lambda: get_runner(cache).core.http.current_node.socket, "the socket is open")
        monkeypatch.setattr(HttpTransport, "request", record)
        for values in VALUES, np.random.default_rng(0).standard_normal((800, 64), np.float32), VALUES:
            assert cache.put(os.urandom(32), values) == 1
    assert methods == ["PUT"]
