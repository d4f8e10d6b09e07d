"""Builds this node's `Hello` and chooses the addresses that it advertises.

A node that listens on a wildcard host does not know which of its addresses peers can reach. Its `Hello` therefore
leaves the host empty, and each peer uses the address of their connection. For all other nodes, it gossips an address at
which some peer has reached it. That is either a local address or, with port forwarding, the gateway's. When the address
changes, the node advertises the new one so that peers do not have to search for it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from msgspec.structs import replace

from ...common.discovery.interfaces import EVERYWHERE, OwnAddresses, is_loopback
from ...protocol import messages

if TYPE_CHECKING:
    from ...common.network.base import Address
    from .ring import NodeId


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """A node's peer and HTTP addresses. An empty host means the host at which the recipient reached the node."""

    peer: Address
    http: Address


class Introduction:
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
        abilities: int,
        advertise: Address | None = None,
    ) -> None:
        """Store the fields of the `Hello`.

        Args:
            capacity_bytes: The capacity that determines this node's weight on the hash ring.
            abilities: The capability flags of `messages.Hello`.
            advertise: A user-configured peer address that overrides automatic detection.
        """
        self.node = node
        self.boot = boot
        self._name = name
        self._cluster = cluster
        self._http = http
        self._capacity_bytes = capacity_bytes
        self._abilities = abilities
        self._advertise = advertise
        self._listens = ("", 0)
        self._own = OwnAddresses()
        self._host = ""
        """The local IP address to advertise for as long as the device has it."""
        self._is_reached_there = False
        self._published: Address | None = None
        """The non-local address, such as a forwarded port, at which peers have reached this node."""
        self._hello: messages.Hello | None = None

    def listens_at(self, address: Address) -> None:
        """Record the address that the peer port is bound to, and build the `Hello`."""
        self._listens = address
        peer_host, peer_port = self._advertise or (_announced(address[0]), address[1])
        http_host, http_port = self._http
        self._hello = messages.Hello(
            protocol=messages.PROTOCOL_VERSION,
            cluster=self._cluster,
            id=self.node,
            boot=self.boot,
            name=self._name,
            peer_host=peer_host,
            peer_port=peer_port,
            http_host=_announced(http_host),
            http_port=http_port,
            capacity_bytes=self._capacity_bytes,
            abilities=self._abilities,
        )

    def hello(self) -> messages.Hello:
        """Return the handshake message for inbound and outbound connections. Requires `set_listen_address`."""
        assert self._hello is not None
        if not self._hello.peer_host and self._hello.own_host != self._host:
            self._hello = replace(self._hello, own_host=self._host)
        return self._hello

    # Address selection

    def has_addresses(self, own: OwnAddresses) -> bool:
        """Record the device's current addresses, and return whether the advertised address has changed."""
        self._own = own
        if self._hello is None or self._hello.peer_host:
            return False
        if self._published is not None and self._published[0] in own.all:
            self._published = None  # A peer reached the new local address before this node noticed the change.
        if self._host in own.lan or not own.first:  # The address is still valid, or the network is down.
            return False
        before, self._host = self._host, own.first
        self._is_reached_there |= before != ""
        return before != "" and self._published is None

    def was_reached_at(self, address: Address) -> bool:
        """Record that a peer reached this node at `address`, and return whether the external address changed."""
        host, port = address
        if not port or is_loopback(host) or host in self._own.all - set(self._own.lan):
            return False  # Other nodes could not use a host-local or tunnel address.
        if host in self._own.all:
            if not self._is_reached_there:
                self._host, self._is_reached_there = host, True
            return False
        before, self._published = self._published, address
        return before not in (None, address)

    def whereabouts(self) -> Whereabouts:
        """Return the addresses to gossip. The hosts are empty until a reachable one is known."""
        hello = self.hello()
        peer = hello.peer_host, hello.peer_port
        if not hello.peer_host:
            peer = self._published or (self._host if self._is_reached_there else "", hello.peer_port)
        return Whereabouts(peer, (hello.http_host or peer[0], hello.http_port))

    def shown(self) -> Whereabouts:
        """Return the advertised addresses for display, substituting a local address for an unknown host."""
        known = self.whereabouts()
        return Whereabouts(
            (known.peer[0] or self._host or self._listens[0], known.peer[1]),
            (known.http[0] or self._host or self._http[0], known.http[1]),
        )


def _announced(host: str) -> str:
    """Return `host`, or an empty string for a wildcard so that peers use the address that they connected to."""
    return "" if host in EVERYWHERE else host
