"""Tests for classifying interfaces and selecting the addresses to announce."""

from __future__ import annotations

from collections.abc import Sequence

import ifaddr
import pytest
from edgecache.common.discovery import interfaces
from edgecache.common.discovery.interfaces import (
    InterfaceAddress,
    addresses_to_announce,
    get_local_addresses,
    is_host_local,
    is_tunnel,
    is_virtual,
    list_interface_addresses,
)

LO = InterfaceAddress("lo", 1, "127.0.0.1", 8)
ETH = InterfaceAddress("eth0", 2, "192.168.1.20", 24)
WIFI = InterfaceAddress("wlan0", 3, "192.168.1.21", 24)
DOCKER = InterfaceAddress("docker0", 4, "172.17.0.1", 16)
HOST = [LO, ETH, WIFI, DOCKER]
VPN = InterfaceAddress("home-vpn", 5, "10.8.0.2", 24, is_tunnel=True)


def test_a_loopback_node_is_announced_only_on_loopback() -> None:
    assert addresses_to_announce("127.0.0.1", HOST) == [LO]
    assert addresses_to_announce("localhost", HOST) == [LO]


def test_all_of_127_is_loopback() -> None:
    assert addresses_to_announce("127.0.0.9", HOST) == [InterfaceAddress("lo", 1, "127.0.0.9", 8)]


def test_an_address_is_announced_on_the_interface_that_has_it() -> None:
    assert addresses_to_announce("192.168.1.21", HOST) == [WIFI]


def test_an_address_that_no_interface_has_is_announced_nowhere() -> None:
    assert addresses_to_announce("192.168.1.99", HOST) == []


@pytest.mark.parametrize("host", ["::1", "fe80::1", "camera.example", "not an address"])
def test_only_ipv4_addresses_are_announced(host: str) -> None:
    assert addresses_to_announce(host, HOST) == []


@pytest.mark.parametrize("host", ["0.0.0.0", "::", ""])
def test_wildcard_host_is_announced_on_physical_interfaces(host: str) -> None:
    assert addresses_to_announce(host, HOST) == [LO, ETH, WIFI]


def test_a_device_with_only_a_virtual_interface_uses_it() -> None:
    assert addresses_to_announce("0.0.0.0", [LO, DOCKER]) == [LO, DOCKER]


def test_tunnel_is_skipped_unless_listened_on_explicitly() -> None:
    assert addresses_to_announce("0.0.0.0", [LO, VPN, ETH]) == [LO, ETH]
    assert addresses_to_announce("0.0.0.0", [LO, VPN]) == [LO]
    assert addresses_to_announce("10.8.0.2", [LO, VPN, ETH]) == [VPN]


@pytest.mark.parametrize("name", ["tun0", "wg0", "wg-home", "tailscale0", "ztabcdefgh", "utun3", "tap0", "ppp0"])
def test_vpn_interfaces_are_tunnels(name: str) -> None:
    assert is_tunnel(name)


@pytest.mark.parametrize("name", ["lo", "eth0", "wlan0", "br-lan", "venet0", "it has just gone"])
def test_other_interfaces_are_not_tunnels(name: str) -> None:
    assert not is_tunnel(name)


def patch_adapters(monkeypatch: pytest.MonkeyPatch, *pairs: tuple[str, str]) -> None:
    """Patch the machine's adapters to the given (interface, address) pairs."""
    adapters = []
    for number, (name, host) in enumerate(pairs):
        ip = ifaddr.IP((host, 0, 0) if ":" in host else host, 64 if ":" in host else 24, name)
        adapters.append(ifaddr.Adapter(name, name, [ip], index=number))
    monkeypatch.setattr(interfaces.ifaddr, "get_adapters", lambda: adapters)


@pytest.mark.parametrize(
    ("pairs", "lan"),
    [
        ([("lo", "127.0.0.1")], []),
        ([("lo", "127.0.0.1"), ("wg0", "10.8.0.2")], []),
        ([("wg0", "10.8.0.2"), ("eth0", "10.0.0.2"), ("wlan0", "10.0.1.2")], ["10.0.0.2", "10.0.1.2"]),
        ([("docker0", "172.17.0.1"), ("eth0", "10.0.0.2")], ["10.0.0.2"]),
        ([("eth0", "169.254.7.7")], ["169.254.7.7"]),
        ([("eth0", "169.254.7.7"), ("eth0:1", "10.0.0.2")], ["10.0.0.2"]),
        ([("lo", "::1"), ("eth0", "fe80::2"), ("eth0", "fd00::2"), ("wg0", "fd01::2")], ["fd00::2"]),
        ([("eth0", "fd00::2"), ("eth0", "10.0.0.2")], ["10.0.0.2"]),
    ],
)
def test_local_addresses_are_ordered_by_reachability(
    monkeypatch: pytest.MonkeyPatch, pairs: Sequence[tuple[str, str]], lan: Sequence[str]
) -> None:
    patch_adapters(monkeypatch, *pairs)
    addresses = get_local_addresses("::")
    assert (addresses.lan, addresses.all) == (tuple(lan), {host for _, host in pairs})
    tunnels = [host for name, host in pairs if name.startswith(("tun", "wg", "tailscale"))]
    assert addresses.select(4) == [host for host in (*lan[:1], *tunnels, *lan[1:]) if host != "172.17.0.1"]
    assert addresses.preferred == (lan[0] if lan else "")


def test_unknown_bridges_do_not_displace_a_vpn(monkeypatch: pytest.MonkeyPatch) -> None:
    bridges = [("resin-dns", "10.114.102.1"), ("balena0", "10.114.101.1"), ("supervisor0", "10.114.104.1")]
    patch_adapters(monkeypatch, ("eth0", "192.168.1.2"), *bridges, ("tun0", "10.240.0.2"), ("tailscale0", "100.64.0.2"))
    assert get_local_addresses("0.0.0.0").select(4) == ["192.168.1.2", "10.240.0.2", "100.64.0.2", "10.114.102.1"]


def test_host_local_addresses_are_recognized() -> None:
    assert is_host_local("127.0.0.1")
    assert is_host_local("fe80::2%3")
    assert not is_host_local("10.0.0.2")


def test_without_a_network_a_node_is_announced_on_loopback() -> None:
    assert addresses_to_announce("0.0.0.0", [LO]) == [LO]


@pytest.mark.parametrize(
    "name", ["docker0", "br-0123456789ab", "veth1a2b3c4", "virbr0", "cni0", "flannel.1", "lxcbr0", "vmnet8", "podman0"]
)
def test_interfaces_of_container_engines_and_hypervisors_are_virtual(name: str) -> None:
    assert is_virtual(name)


@pytest.mark.parametrize("name", ["eth0", "enp3s0", "wlan0", "br0", "br-lan", "bond0", "usb0", "lo", "end0"])
def test_interfaces_that_lead_to_other_devices_are_not_virtual(name: str) -> None:
    assert not is_virtual(name)


def test_this_machine_has_loopback() -> None:
    assert "127.0.0.1" in [a.address for a in list_interface_addresses() if a.is_loopback]
