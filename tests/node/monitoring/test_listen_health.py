from edgecache.node.monitoring.listen_health import check_listen_hosts

OWN = {"127.0.0.1", "10.99.0.1", "fe80::1"}


def test_only_a_literal_address_that_the_device_lacks_is_named():
    assert check_listen_hosts(["0.0.0.0", "::", "127.0.1.1", "kiosk", "10.99.0.1", "FE80:0::1%eth0"], OWN) is None
    assert "at 10.99.0.2 and fd00::2, which" in check_listen_hosts(["10.99.0.2", "fd00::2", "10.99.0.2"], OWN).cause
