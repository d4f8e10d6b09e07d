"""Tests for route lookups."""

from __future__ import annotations

import errno
import socket
from typing import Any

import pytest
from edgecache.common.network.routes import has_route


@pytest.mark.parametrize("host", ["127.0.0.1", "kitchen.lan"])
def test_loopback_has_route_and_names_are_not_resolved(host: str) -> None:
    assert has_route((host, 7441))


@pytest.mark.parametrize(("code", "expected"), [(errno.ENETUNREACH, False), (errno.EACCES, True)])
def test_unreachable_network_has_no_route(monkeypatch: pytest.MonkeyPatch, code: int, expected: bool) -> None:
    class Unconnected(socket.socket):
        def connect(self, address: Any) -> None:
            raise OSError(code, "no")

    monkeypatch.setattr(socket, "socket", Unconnected)
    assert has_route(("127.0.0.1", 7441)) is expected
