"""A node process that the tests of one file share, and a way to choose the transport that reaches it."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.client.transports.socket import SocketTransport

from tests.system.nodes import Nodes as Processes

ENCODER = {"encoder": "mine", "version": "1"}
VALUES = np.random.default_rng(0).standard_normal((8, 128), np.float32)


def limit_transports(monkeypatch, fastest):
    """Disable the transports that are faster than `fastest`."""

    async def unavailable(_self):
        return False

    if fastest != "shared memory":
        monkeypatch.setattr(SocketTransport, "open" if fastest == "http" else "attach", unavailable)


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    processes = Processes(tmp_path_factory.mktemp("pipeline"), is_forked=True)
    try:
        yield processes.start("--no-encoder", "--no-mdns").url
    finally:
        processes.kill_all()
