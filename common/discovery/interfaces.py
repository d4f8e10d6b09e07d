"""Finds the addresses of this machine, and picks those on which a node announces itself.

Others must find a node wherever it listens, and it must announce itself nowhere else: not on a container bridge, whose
addresses no other device can dial; not in a tunnel, which leads to other people's networks; and only on loopback if it
listens only there. mDNS here uses IPv4 only.
"""

from __future__ import annotations

import re
import socket
import struct
import sys
from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Interface, IPv4Network, ip_address

import ifaddr

# Bridges and pairs made by container engines and hypervisors. Every host that runs one has the same few private
# addresses on them (172.17.0.1, 192.168.122.1), so an address announced there leads each other device to itself.
# Docker's own networks are `br-` and 12 hexadecimal digits; `br-lan` is the LAN of every OpenWrt box, and stays.
_VIRTUAL = re.compile(
    r"docker.*|br-[0-9a-f]{12}|veth.*|podman.*|cni.*|nerdctl.*|lxc.*|lxd.*|incusbr.*|virbr.*|vnet\d+"
    r"|vmnet.*|vboxnet.*|flannel.*|cali.*|cilium.*|weave.*|kube-.*|nodelocaldns|ifb\d+|dummy\d+",
    re.ASCII,
)

# VPNs. Linux marks an interface as a tunnel, whatever its name; only ZeroTier's look like Ethernet to it.
_TUNNEL = re.compile(r"u?tun\d*|tap\d*|wg.*|tailscale.*|zt.*|feth\d+|ppp\d*|ipsec.*|gif\d+", re.ASCII)
_NO_TUNNEL = re.compile(r"venet\d+", re.ASCII)  # an OpenVZ container's only network, though it looks like one
_SIOCGIFFLAGS, _IFF_POINTOPOINT = 0x8913, 0x10  # linux/sockios.h, linux/if.h
_IFREQ = struct.Struct("16sH22x")

EVERYWHERE = frozenset({"", "0.0.0.0", "::"})
"""The hosts that mean every address of a machine."""


@dataclass(frozen=True, slots=True)
class InterfaceAddress:
    """One IPv4 address of this machine. `index` is the kernel's number: plugging the device in again changes it."""

    interface: str
    index: int
    address: str
    prefix_bits: int
    is_tunnel: bool = False

    @property
    def is_loopback(self) -> bool:
        return IPv4Address(self.address).is_loopback

    @property
    def network(self) -> IPv4Network:
        """The addresses that this interface reaches without a router."""
        return IPv4Interface(f"{self.address}/{self.prefix_bits}").network


def is_virtual(interface: str) -> bool:
    """Whether the interface belongs to a container engine or a hypervisor, and leads to no other device."""
    return _VIRTUAL.fullmatch(interface) is not None


def is_tunnel(interface: str) -> bool:
    """Whether the interface is a VPN's or another tunnel, and so no LAN."""
    if _TUNNEL.fullmatch(interface):
        return True
    if not sys.platform.startswith("linux") or _NO_TUNNEL.fullmatch(interface):
        return False
    import fcntl

    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as any_socket:
            answer = fcntl.ioctl(any_socket, _SIOCGIFFLAGS, _IFREQ.pack(interface.encode(), 0))
    except OSError:  # it has just gone
        return False
    return bool(_IFREQ.unpack(answer)[1] & _IFF_POINTOPOINT)


def announced(listen_host: str, present: Iterable[InterfaceAddress]) -> list[InterfaceAddress]:
    """The addresses of `present` on which a node listening on `listen_host` announces itself, in the same order.

    A node on 0.0.0.0 also announces itself on loopback: nodes and clients that keep to loopback look for it there.
    Virtual interfaces are skipped unless there are no others: inside a container the virtual one is the LAN. Tunnels
    are skipped unless `listen_host` is their address. Empty if no interface has the address (yet), or if it is IPv6.
    """
    present = list(present)
    if listen_host in EVERYWHERE:
        present = [a for a in present if not a.is_tunnel]
        only_virtual = all(a.is_loopback or is_virtual(a.interface) for a in present)
        return [a for a in present if only_virtual or not is_virtual(a.interface)]
    address = "127.0.0.1" if listen_host == "localhost" else listen_host
    if is_loopback(address) and ":" not in address:
        # All of 127.0.0.0/8 is this machine, though the kernel lists only 127.0.0.1.
        loopback = [a for a in present if a.is_loopback]
        return [InterfaceAddress(a.interface, a.index, address, a.prefix_bits) for a in loopback[:1]]
    return [a for a in present if a.address == address]


def present_addresses() -> list[InterfaceAddress]:
    """Every IPv4 address of this machine now, in the kernel's order. Takes 0.3 ms."""
    return _ipv4(ifaddr.get_adapters())


def _ipv4(adapters: Iterable[ifaddr.Adapter]) -> list[InterfaceAddress]:
    found = []
    for adapter in adapters:
        interface = adapter.nice_name.partition(":")[0]  # an address may have a label of its own: eth0:1 is on eth0
        addresses = [ip for ip in adapter.ips if isinstance(ip.ip, str)]  # IPv6 comes as a tuple
        is_one = bool(addresses) and is_tunnel(interface)
        found += [
            InterfaceAddress(interface, adapter.index or 0, str(ip.ip), ip.network_prefix, is_one) for ip in addresses
        ]
    return found


@dataclass(frozen=True, slots=True)
class OwnAddresses:
    """A device's addresses at one moment."""

    lan: tuple[str, ...] = ()
    """The addresses at which other devices may reach a node that listens everywhere, the best first."""
    all: frozenset[str] = frozenset()

    @property
    def first(self) -> str:
        """The best address; "" without a network."""
        return self.lan[0] if self.lan else ""


def own_addresses(listen_host: str) -> OwnAddresses:
    """The addresses of this machine now, for a node that listens on `listen_host`. Takes 0.3 ms."""
    adapters = list(ifaddr.get_adapters())
    lan = [a.address for a in announced(listen_host, _ipv4(adapters)) if not a.is_loopback]
    # A device gives itself a link-local address until a DHCP server gives it a proper one.
    lan = [address for address in lan if not IPv4Address(address).is_link_local] or lan
    every = [(adapter, ip.ip if isinstance(ip.ip, str) else ip.ip[0]) for adapter in adapters for ip in adapter.ips]
    if not lan and listen_host == "::":
        ipv6 = [(adapter.nice_name, host) for adapter, host in every if ":" in host and _is_routed(host)]
        lan = [host for interface, host in ipv6 if not is_virtual(interface) and not is_tunnel(interface)]
    return OwnAddresses(tuple(lan), frozenset(host for _, host in every))


def _is_routed(host: str) -> bool:
    address = ip_address(host)
    return not (address.is_loopback or address.is_link_local)


@lru_cache(maxsize=1024)  # called for every member in each list of members, and parsing takes 8 µs
def is_loopback(host: str) -> bool:
    """Whether `host`, an address or a name, can be reached from this machine only."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


@lru_cache(maxsize=1024)
def is_only_here(host: str) -> bool:
    """Whether other devices cannot use the address `host`: loopback, or one that is valid on one interface."""
    return "%" in host or is_loopback(host)
