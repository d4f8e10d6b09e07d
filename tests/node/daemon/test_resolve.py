"""The step from a node's configuration to its settings."""

import pytest
from edgecache.node.daemon.user_settings.config import load
from edgecache.node.daemon.user_settings.resolve import resolve_settings


@pytest.mark.parametrize(
    ("http_host", "peer_host", "announced_port"),
    [("127.0.0.1", "127.0.0.1", 80), ("0.0.0.0", "0.0.0.0", 80), ("0.0.0.0", "::1", 80), ("127.0.0.1", "0.0.0.0", 0)],
)
def test_http_port_is_announced_unless_peers_cannot_reach_it(http_host, peer_host, announced_port):
    config = load(["--insecure", "--listen", f"{http_host}:0"], {})
    assert resolve_settings(config, "node", (peer_host, 81), 80).http == (http_host, announced_port)
