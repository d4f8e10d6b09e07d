"""Tests for the `Hello` and the addresses that a node advertises."""

from __future__ import annotations

import pytest
from edgecache import __version__
from edgecache.common.discovery.interfaces import LocalAddresses
from edgecache.node.discovery.advertiser import AdvertisedAddresses, Advertiser
from edgecache.protocol.messages import PROTOCOL_VERSION, ZSTD, Hello
from msgspec.structs import replace

CAPACITY = 1 << 30


def make_advertiser(http_host: str = "10.0.0.2") -> Advertiser:
    return Advertiser(
        "id", "boot", "camera", cluster="home", http=(http_host, 7440), capacity_bytes=CAPACITY, capabilities=ZSTD
    )


def test_hello_contains_address_and_is_stable() -> None:
    advertiser = make_advertiser()
    advertiser.set_listen_address(("10.0.0.2", 50123))
    hello = advertiser.hello()
    expected = Hello(
        PROTOCOL_VERSION, "home", "id", "boot", "camera", "10.0.0.2", 50123, "10.0.0.2", 7440, CAPACITY, ZSTD
    )
    assert hello == replace(expected, version=__version__)
    assert advertiser.hello() is hello


def test_hello_contains_last_bound_port() -> None:
    advertiser = make_advertiser()
    advertiser.set_listen_address(("10.0.0.2", 50123))
    advertiser.set_listen_address(("10.0.0.2", 50124))
    assert advertiser.hello().peer_port == 50124


@pytest.mark.parametrize("wildcard", ["0.0.0.0", "::", ""])
def test_wildcard_host_is_advertised_as_empty(wildcard: str) -> None:
    advertiser = make_advertiser(http_host=wildcard)
    advertiser.set_listen_address((wildcard, 7441))
    assert (advertiser.hello().peer_host, advertiser.hello().http_host) == ("", "")


# Address selection


def local_addresses(*lan: str, others: tuple[str, ...] = ("127.0.0.1",)) -> LocalAddresses:
    return LocalAddresses(lan, frozenset((*lan, *others)))


def wildcard_advertiser(addresses: LocalAddresses) -> Advertiser:
    advertiser = make_advertiser(http_host="0.0.0.0")
    advertiser.set_listen_address(("0.0.0.0", 7441))
    assert not advertiser.update_local_addresses(addresses)
    return advertiser


def test_advertises_address_observed_by_peer() -> None:
    advertiser = wildcard_advertiser(local_addresses("10.0.0.2"))
    assert advertiser.advertised_addresses().peer == ("", 7441)
    assert advertiser.display_addresses() == AdvertisedAddresses(("10.0.0.2", 7441), ("10.0.0.2", 7440))
    assert not advertiser.record_observed_address(("10.0.0.2", 7441))
    assert advertiser.advertised_addresses() == AdvertisedAddresses(("10.0.0.2", 7441), ("10.0.0.2", 7440))


def test_a_node_gets_its_address_when_the_network_comes_up() -> None:
    advertiser = wildcard_advertiser(local_addresses())
    assert advertiser.display_addresses().peer == ("0.0.0.0", 7441)
    # The first address does not count as a change.
    assert not advertiser.update_local_addresses(local_addresses("10.0.0.2"))
    assert advertiser.display_addresses().peer == ("10.0.0.2", 7441)


def test_address_change_is_advertised_after_being_offline() -> None:
    advertiser = wildcard_advertiser(local_addresses("10.0.0.2", "10.1.0.2"))
    advertiser.record_observed_address(("10.1.0.2", 7441))
    # This address is on the other network.
    assert not advertiser.update_local_addresses(local_addresses("10.0.0.9", "10.1.0.2"))
    assert not advertiser.update_local_addresses(local_addresses())
    assert advertiser.update_local_addresses(local_addresses("10.0.0.9"))
    assert advertiser.advertised_addresses().peer == advertiser.display_addresses().peer == ("10.0.0.9", 7441)


def test_learns_forwarded_port_from_peer() -> None:
    advertiser = wildcard_advertiser(local_addresses("172.17.0.2"))
    advertiser.record_observed_address(("172.17.0.2", 7441))
    assert not advertiser.record_observed_address(("10.0.0.1", 17441))
    assert advertiser.advertised_addresses().peer == ("10.0.0.1", 17441)
    assert advertiser.record_observed_address(("10.0.0.9", 17441))  # The gateway's address has changed.
    assert advertiser.advertised_addresses().peer == ("10.0.0.9", 17441)


def test_a_peer_may_notice_the_new_address_before_the_node() -> None:
    advertiser = wildcard_advertiser(local_addresses("10.0.0.2"))
    advertiser.record_observed_address(("10.0.0.9", 7441))
    assert advertiser.update_local_addresses(local_addresses("10.0.0.9"))


def test_tunnel_and_loopback_addresses_are_not_advertised() -> None:
    advertiser = wildcard_advertiser(local_addresses("10.0.0.2", others=("127.0.0.1", "10.8.0.2")))
    advertiser.record_observed_address(("10.8.0.2", 7441))
    advertiser.record_observed_address(("127.0.0.1", 7441))
    assert advertiser.advertised_addresses().peer == ("", 7441)


def test_configured_address_overrides_detection() -> None:
    advertiser = Advertiser(
        "id", "boot", "camera", cluster="home", http=("0.0.0.0", 7440), capacity_bytes=CAPACITY, capabilities=ZSTD,
        advertise=("10.0.0.1", 17441),
    )  # fmt: skip
    advertiser.set_listen_address(("0.0.0.0", 7441))
    assert (advertiser.hello().peer_host, advertiser.hello().peer_port) == ("10.0.0.1", 17441)
    assert not advertiser.update_local_addresses(local_addresses("172.17.0.2"))
    assert not advertiser.record_observed_address(("10.0.0.7", 1))
    assert (
        advertiser.advertised_addresses()
        == advertiser.display_addresses()
        == AdvertisedAddresses(("10.0.0.1", 17441), ("10.0.0.1", 7440))
    )


def test_hello_names_the_detected_host_only_if_none_is_configured():
    assert wildcard_advertiser(local_addresses("10.0.0.2")).hello().own_host == "10.0.0.2"
    advertiser = make_advertiser()
    assert not advertiser.update_local_addresses(local_addresses("10.0.0.7"))  # It is not listening yet.
    advertiser.set_listen_address(("10.0.0.3", 7441))
    for host in "10.0.0.8", "10.0.0.9":
        assert not advertiser.update_local_addresses(local_addresses(host))
    advertiser.record_observed_address(("10.0.0.9", 7441))
    assert advertiser.hello().own_host == ""
    assert advertiser.advertised_addresses() == AdvertisedAddresses(("10.0.0.3", 7441), ("10.0.0.2", 7440))
    assert advertiser.display_addresses() == advertiser.advertised_addresses()


def test_node_that_moves_advertises_its_new_address_without_waiting_for_a_peer():
    advertiser = wildcard_advertiser(local_addresses("10.0.0.2"))
    assert advertiser.update_local_addresses(local_addresses("10.0.0.9"))
    assert advertiser.advertised_addresses().peer == ("10.0.0.9", 7441)


def test_first_observed_local_address_is_kept():
    advertiser = wildcard_advertiser(local_addresses("10.0.0.2", "10.1.0.2"))
    for address in ("10.1.0.2", 7441), ("10.0.0.2", 7441), ("10.7.0.1", 0), ("127.0.0.5", 7441):
        assert not advertiser.record_observed_address(address)
    assert advertiser.advertised_addresses().peer == ("10.1.0.2", 7441)


def test_local_change_behind_a_gateway_is_no_move():
    advertiser = wildcard_advertiser(local_addresses("172.17.0.2"))
    advertiser.record_observed_address(("10.0.0.1", 17441))
    assert not advertiser.record_observed_address(("10.0.0.1", 17441))
    assert not advertiser.update_local_addresses(local_addresses("172.17.0.3"))
    assert advertiser.display_addresses() == AdvertisedAddresses(("10.0.0.1", 17441), ("10.0.0.1", 7440))


def test_node_without_a_network_displays_its_listening_hosts():
    assert wildcard_advertiser(local_addresses()).display_addresses().http == ("0.0.0.0", 7440)


def test_hello_is_reused_until_the_address_changes():
    advertiser = wildcard_advertiser(local_addresses("10.0.0.2"))
    assert advertiser.hello() is advertiser.hello()
