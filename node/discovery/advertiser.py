"""Builds this node's `Hello` and chooses the addresses that it advertises.

A node that listens on a wildcard host does not know which of its addresses peers can reach. Its `Hello` therefore
leaves the host empty, and each peer uses the address of their connection. For all other nodes, it gossips an address at
which some peer has reached it. That is either a local address or, with port forwarding, the gateway's. When the address
changes, the node advertises the new one so that peers do not have to search for it.

Not every member can use that one address if the device is also on a VPN. With a cluster key, the node therefore adds a
list of its addresses (`announced_addresses.py`). Without one, anyone on the LAN could read it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ...common.discovery.interfaces import WILDCARD_HOSTS, LocalAddresses, is_loopback
from ...common.version import VERSION
from ...protocol import messages

if TYPE_CHECKING:
    from ...common.network.base import Address
    from .node_id import NodeId


@dataclass(frozen=True, slots=True)
class AdvertisedAddresses:
    """A node's peer and HTTP addresses. An empty host means the host at which the recipient reached the node."""

    peer: Address
    http: Address
    address_list: messages.AddressList | None = None


class Advertiser:
    """Tracks how this node describes itself to peers. Call `set_listen_address` first, once the port is known."""

    def __init__(
        self,
        node: NodeId,
        boot: str,
        name: str,
        *,
        cluster: str,
        http: Address,
        capacity_bytes: int,
        capabilities: int,
        advertise: Address | None = None,
        is_secured: bool = False,
    ) -> None:
        """Store the fields of the `Hello`.

        Args:
            capacity_bytes: The capacity that determines this node's weight on the hash ring.
            capabilities: The capability flags of `messages.Hello`.
            advertise: A user-configured peer address that overrides automatic detection.
        """
        self.node = node
        self.boot = boot
        self._name = name
        self._cluster = cluster
        self._http = http
        self._capacity_bytes = capacity_bytes
        self._capabilities = capabilities
        self._advertise = advertise
        self._is_secured = is_secured
        self.listen_address = ("", 0)
        self._local = LocalAddresses()
        self._host = ""
        """The local IP address to advertise for as long as the device has it."""
        self._is_host_confirmed = False
        self._external_address: Address | None = None
        """The non-local address, such as a forwarded port, at which peers have reached this node."""
        self._hello: messages.Hello | None = None

    def set_listen_address(self, address: Address) -> None:
        """Record the address that the peer port is bound to, and build the `Hello`."""
        self.listen_address = address
        peer_host, peer_port = self._advertise or (_advertised_host(address[0]), address[1])
        http_host, http_port = self._http
        self._hello = messages.Hello(
            protocol=messages.PROTOCOL_VERSION,
            cluster=self._cluster,
            id=self.node,
            boot=self.boot,
            name=self._name,
            peer_host=peer_host,
            peer_port=peer_port,
            http_host=_advertised_host(http_host),
            http_port=http_port,
            capacity_bytes=self._capacity_bytes,
            capabilities=self._capabilities,
            version=VERSION,
            address_list=messages.AddressList(1, ()) if self._is_secured else None,
        )
        self.update_address_list()

    def hello(self) -> messages.Hello:
        """Return the handshake message for inbound and outbound connections. Requires `set_listen_address`."""
        assert self._hello is not None
        if not self._hello.peer_host and self._hello.own_host != self._host:
            self._hello = replace(self._hello, own_host=self._host)
        return self._hello

    # Address selection

    def update_local_addresses(self, local: LocalAddresses) -> bool:
        """Record the device's current addresses, and return whether the advertised address has changed."""
        self._local = local
        if self._hello is None or self._hello.peer_host:
            return False
        if self._external_address is not None and self._external_address[0] in local.all:
            self._external_address = None  # A peer reached the new local address before this node noticed the change.
        if self._host in local.lan or not local.preferred:  # The address is still valid, or the network is down.
            return False
        before, self._host = self._host, local.preferred
        self._is_host_confirmed |= before != ""
        return before != "" and self._external_address is None

    def update_address_list(self) -> bool:
        """List the addresses from `update_local_addresses`, and return whether the list has changed."""
        if self._hello is None or self._hello.peer_host or (before := self._hello.address_list) is None:
            return False
        addresses = tuple((host, self._hello.peer_port) for host in self._local.select(messages.ADDRESSES_MAX))
        if not addresses or addresses == before.addresses:  # A network that is down usually returns unchanged.
            return False
        self._hello = replace(self._hello, address_list=messages.AddressList(before.version + 1, addresses))
        return True

    def record_observed_address(self, address: Address) -> bool:
        """Record that a peer reached this node at `address`. Return whether it replaces another external address."""
        host, port = address
        if not port or is_loopback(host) or host in self._local.all - set(self._local.lan):
            return False  # Other nodes could not use a host-local or tunnel address.
        if host in self._local.all:
            if not self._is_host_confirmed:
                self._host, self._is_host_confirmed = host, True
            return False
        before, self._external_address = self._external_address, address
        return before not in (None, address)

    def advertised_addresses(self) -> AdvertisedAddresses:
        """Return the addresses to gossip. The hosts are empty until a reachable one is known."""
        hello = self.hello()
        peer = hello.peer_host, hello.peer_port
        if not hello.peer_host:
            peer = self._external_address or (self._host if self._is_host_confirmed else "", hello.peer_port)
        return AdvertisedAddresses(peer, (hello.http_host or peer[0], hello.http_port), hello.address_list)

    def display_addresses(self) -> AdvertisedAddresses:
        """Return the advertised addresses for display, substituting a local address for an unknown host."""
        known = self.advertised_addresses()
        return AdvertisedAddresses(
            (known.peer[0] or self._host or self.listen_address[0], known.peer[1]),
            (known.http[0] or self._host or self._http[0], known.http[1]),
        )


def _advertised_host(host: str) -> str:
    """Return `host`, or an empty string for a wildcard so that peers use the address that they connected to."""
    return "" if host in WILDCARD_HOSTS else host
