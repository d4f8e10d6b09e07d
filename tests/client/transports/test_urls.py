import pytest
from edgecache.client.transports import urls


@pytest.mark.parametrize(
    ("host", "is_own"),
    [("127.0.0.1", True), ("kiosk", True), ("kiosk.local", True), ("server.local", False), ("203.0.113.77", False)],
)
def test_own_node_is_recognized_by_any_address_or_the_host_name(monkeypatch, host, is_own):
    monkeypatch.setattr("socket.gethostname", lambda: "Kiosk")
    monkeypatch.setattr(urls, "is_loopback_url", lambda url: False)  # Loopback stands for the address on the LAN.
    assert urls.is_own_url(f"http://{host}:7440") == is_own
