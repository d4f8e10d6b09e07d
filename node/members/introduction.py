"""Describes this node to the others: its name, and where they reach it. Pure.

A node that listens on every address does not know at which of them others can reach it. So its hello leaves the host
open, and each peer uses the address through which the two met. Nodes that have not met it get one address from the
members: the one at which a peer has reached it. That is an address of this device or, behind a published port, one of
the device in front. When the node's address changes, it announces the new one, so that nobody has to search for it.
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
    """Where others reach a node: its ports for peers and for HTTP. An empty host: the one through which they met it."""

    peer: Address
    http: Address


class Introduction:
    """One node's hello. It is complete only when the node listens, since the port may be any free one."""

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
        """`capacity_bytes`: this node's capacity for the ring. `abilities`: see `messages.Hello`.

        `advertise`: where peers reach it, if the user says so.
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
        """The address of this device that this node announces, for as long as the device has it."""
        self._is_reached_there = False
        self._published: Address | None = None
        """Where peers have reached this node at another device's address."""
        self._hello: messages.Hello | None = None

    def listens_at(self, address: Address) -> None:
        """The node answers peers at `address` from now on."""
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
        """The first message on a connection, from either side; only after `listens_at`."""
        assert self._hello is not None
        if not self._hello.peer_host and self._hello.own_host != self._host:
            self._hello = replace(self._hello, own_host=self._host)
        return self._hello

    # -- where it is ----------------------------------------------------------------------------------------------

    def has_addresses(self, own: OwnAddresses) -> bool:
        """Note the device's present addresses; whether the node has moved, so that all members must hear of it."""
        self._own = own
        if self._hello is None or self._hello.peer_host:
            return False
        if self._published is not None and self._published[0] in own.all:
            self._published = None  # a peer reached it at its new address before this node noticed the change
        if self._host in own.lan or not own.first:  # the address is still valid, or there is no network for now
            return False
        before, self._host = self._host, own.first
        self._is_reached_there |= before != ""
        return before != "" and self._published is None

    def was_reached_at(self, address: Address) -> bool:
        """Note that a peer has reached this node at `address`; whether an earlier peer named another one."""
        host, port = address
        if not port or is_loopback(host) or host in self._own.all - set(self._own.lan):
            return False  # on this device, or through a tunnel: other nodes could not use it
        if host in self._own.all:
            if not self._is_reached_there:
                self._host, self._is_reached_there = host, True
            return False
        before, self._published = self._published, address
        return before not in (None, address)

    def whereabouts(self) -> Whereabouts:
        """Where nodes that have not met this one can reach it, as far as it knows."""
        hello = self.hello()
        peer = hello.peer_host, hello.peer_port
        if not hello.peer_host:
            peer = self._published or (self._host if self._is_reached_there else "", hello.peer_port)
        return Whereabouts(peer, (hello.http_host or peer[0], hello.http_port))

    def shown(self) -> Whereabouts:
        """Like `whereabouts`, for people: with the device's own address if no peer has reached the node yet."""
        known = self.whereabouts()
        return Whereabouts(
            (known.peer[0] or self._host or self._listens[0], known.peer[1]),
            (known.http[0] or self._host or self._http[0], known.http[1]),
        )


def _announced(host: str) -> str:
    """The `host` to announce: "" for every interface, since peers then use the address through which they came."""
    return "" if host in EVERYWHERE else host
