"""A node that runs out of file descriptors keeps serving its connected clients and recovers."""

from __future__ import annotations

import socket
from urllib.parse import urlsplit

import pytest
from edgecache.common.network.cluster_key import create_key_file

from tests.system.nodes import NODE, Nodes, until

LIMIT = 96
LIMITED = f"import resource; resource.setrlimit(resource.RLIMIT_NOFILE, ({LIMIT}, {LIMIT})); {NODE}"
REQUEST = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"


@pytest.mark.parametrize("is_secured", [False, True])
def test_descriptor_exhaustion_does_not_affect_connected_clients(nodes: Nodes, is_secured: bool) -> None:
    flags = []
    if is_secured:
        create_key_file(nodes.directory / "key")
        flags = ["--cluster-key", str(nodes.directory / "key"), "--peer-listen", "127.0.0.1:0"]
    node = nodes.start("--no-encoder", "--no-mdns", *flags, program=LIMITED)
    http, (peer_host, _, peer_port) = urlsplit(node.url), node.peer.rpartition(":")
    served = socket.create_connection((http.hostname or "", http.port or 0), timeout=10)

    def read_response() -> bytes:
        served.sendall(REQUEST)
        return served.recv(65536)

    assert read_response().startswith(b"HTTP/1.1 200")
    crowd = []
    for address in [(http.hostname or "", http.port or 0), (peer_host, int(peer_port))] * (2 * LIMIT):
        crowd.append(socket.socket())
        crowd[-1].settimeout(0.05)
        try:
            crowd[-1].connect(address)
        except OSError:
            break  # its backlog is full
    assert len(crowd) > LIMIT
    assert read_response().startswith(b"HTTP/1.1 200")
    until(lambda: not is_secured or "no more files" in node.log.read_text(), "the node has tried to accept a peer")
    for connection in crowd:
        connection.close()
    until(lambda: _is_healthy(node.url), "the node recovers")
    assert read_response().startswith(b"HTTP/1.1 200")
    assert node.process.poll() is None
    log = node.log.read_text()
    assert log.count("\n") < 200, "one line, not thousands of tracebacks"
    assert "Traceback" not in log
    assert f"this process is limited to {LIMIT} open files" in log
    assert log.count("no connection with anybody: no more files") == is_secured
    served.close()


def _is_healthy(url: str) -> bool:
    split = urlsplit(url)
    try:
        with socket.create_connection((split.hostname or "", split.port or 0), timeout=2) as fresh:
            fresh.sendall(REQUEST)
            return fresh.recv(65536).startswith(b"HTTP/1.1 200")
    except OSError:
        return False
