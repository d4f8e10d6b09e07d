"""Tests for the `Hello` and the addresses that a node advertises."""

from __future__ import annotations

import pytest
from edgecache.common.discovery.interfaces import LocalAddresses
from edgecache.node.members.advertiser import AdvertisedAddresses, Advertiser
from edgecache.protocol.messages import PROTOCOL_VERSION, ZSTD, Hello

CAPACITY = 1 << 30


def introduction(http_host: str = "10.0.0.2") -> Advertiser:
    return Advertiser(
        "id", "boot", "camera", cluster="home", http=(http_host, 7440), capacity_bytes=CAPACITY, capabilities=ZSTD
    )


def test_hello_contains_address_and_is_stable() -> None:
    mine = introduction()
    mine.set_listen_address(("10.0.0.2", 50123))
    hello = mine.hello()
    said = Hello(PROTOCOL_VERSION, "home", "id", "boot", "camera", "10.0.0.2", 50123, "10.0.0.2", 7440, CAPACITY, ZSTD)
    assert hello == said
    assert mine.hello() is hello


def test_hello_contains_last_bound_port() -> None:
    mine = introduction()
    mine.set_listen_address(("10.0.0.2", 50123))
    mine.set_listen_address(("10.0.0.2", 50124))
    assert mine.hello().peer_port == 50124


@pytest.mark.parametrize("every", ["0.0.0.0", "::", ""])
def test_wildcard_host_is_advertised_as_empty(every: str) -> None:
    mine = introduction(http_host=every)
    mine.set_listen_address((every, 7441))
    assert (mine.hello().peer_host, mine.hello().http_host) == ("", "")


# Address selection


def at(*lan: str, others: tuple[str, ...] = ("127.0.0.1",)) -> LocalAddresses:
    return LocalAddresses(lan, frozenset((*lan, *others)))


def everywhere(own: LocalAddresses) -> Advertiser:
    mine = introduction(http_host="0.0.0.0")
    mine.set_listen_address(("0.0.0.0", 7441))
    assert not mine.update_local_addresses(own)
    return mine


def test_advertises_address_observed_by_peer() -> None:
    mine = everywhere(at("10.0.0.2"))
    assert mine.advertised_addresses().peer == ("", 7441)
    assert mine.display_addresses() == AdvertisedAddresses(("10.0.0.2", 7441), ("10.0.0.2", 7440))
    assert not mine.record_observed_address(("10.0.0.2", 7441))
    assert mine.advertised_addresses() == AdvertisedAddresses(("10.0.0.2", 7441), ("10.0.0.2", 7440))


def test_a_node_gets_its_address_when_the_network_comes_up() -> None:
    mine = everywhere(at())
    assert mine.display_addresses().peer == ("0.0.0.0", 7441)
    assert not mine.update_local_addresses(at("10.0.0.2"))  # The first address does not count as a change.
    assert mine.display_addresses().peer == ("10.0.0.2", 7441)


def test_address_change_is_advertised_after_being_offline() -> None:
    mine = everywhere(at("10.0.0.2", "10.1.0.2"))
    mine.record_observed_address(("10.1.0.2", 7441))
    assert not mine.update_local_addresses(at("10.0.0.9", "10.1.0.2"))  # of the other network
    assert not mine.update_local_addresses(at())
    assert mine.update_local_addresses(at("10.0.0.9"))
    assert mine.advertised_addresses().peer == mine.display_addresses().peer == ("10.0.0.9", 7441)


def test_learns_forwarded_port_from_peer() -> None:
    mine = everywhere(at("172.17.0.2"))
    mine.record_observed_address(("172.17.0.2", 7441))
    assert not mine.record_observed_address(("10.0.0.1", 17441))
    assert mine.advertised_addresses().peer == ("10.0.0.1", 17441)
    assert mine.record_observed_address(("10.0.0.9", 17441))  # The gateway's address has changed.
    assert mine.advertised_addresses().peer == ("10.0.0.9", 17441)


def test_a_peer_may_notice_the_new_address_before_the_node() -> None:
    mine = everywhere(at("10.0.0.2"))
    mine.record_observed_address(("10.0.0.9", 7441))
    assert mine.update_local_addresses(at("10.0.0.9"))


def test_tunnel_and_loopback_addresses_are_not_advertised() -> None:
    mine = everywhere(at("10.0.0.2", others=("127.0.0.1", "10.8.0.2")))
    mine.record_observed_address(("10.8.0.2", 7441))
    mine.record_observed_address(("127.0.0.1", 7441))
    assert mine.advertised_addresses().peer == ("", 7441)


def test_configured_address_overrides_detection() -> None:
    mine = Advertiser(
        "id", "boot", "camera", cluster="home", http=("0.0.0.0", 7440), capacity_bytes=CAPACITY, capabilities=ZSTD,
        advertise=("10.0.0.1", 17441),
    )  # fmt: skip
    mine.set_listen_address(("0.0.0.0", 7441))
    assert (mine.hello().peer_host, mine.hello().peer_port) == ("10.0.0.1", 17441)
    assert not mine.update_local_addresses(at("172.17.0.2"))
    assert not mine.record_observed_address(("10.0.0.7", 1))
    assert (
        mine.advertised_addresses()
        == mine.display_addresses()
        == AdvertisedAddresses(("10.0.0.1", 17441), ("10.0.0.1", 7440))
    )
