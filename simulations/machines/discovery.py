"""Simulated mDNS: nodes on the same in-memory network discover each other after one second."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from ...common.discovery.candidates import Announcement, PeerCandidate

if TYPE_CHECKING:
    from .network import Host


class InMemoryDiscovery:
    """One node's simulated mDNS announcer and browser."""

    DELAY_S = 1.0

    def __init__(self, lan: Lan, host: Host) -> None:
        self._lan = lan
        self._host = host

    async def start(self, me: Announcement, on_discovered: Callable[[PeerCandidate], None]) -> None:
        """Announce this node and report every other node to the callback."""
        self._lan.join(
            self._host, PeerCandidate(me.id, me.boot, me.name, (self._host.address, me.peer_port)), on_discovered
        )

    async def find_running(self) -> list[PeerCandidate]:
        return self._lan.list_answering(self._host)

    async def stop(self) -> None:
        """Withdraw this node's announcement."""
        self._lan.leave(self._host)


class Lan:
    """Passes announcements between nodes. At another site, one has the tunnel's address, as a seed would."""

    def __init__(self) -> None:
        self._announcements: dict[str, tuple[PeerCandidate, Callable[[PeerCandidate], None]]] = {}

    def join(self, host: Host, announcement: PeerCandidate, on_discovered: Callable[[PeerCandidate], None]) -> None:
        """Announce a node to all others, and report each of them to `on_discovered`."""
        loop = asyncio.get_running_loop()
        for name, (other, notify) in self._announcements.items():
            if name != host.name:
                other_host = host.network.host(name)
                loop.call_later(InMemoryDiscovery.DELAY_S, on_discovered, _as_heard(other, other_host, host))
                loop.call_later(InMemoryDiscovery.DELAY_S, notify, _as_heard(announcement, host, other_host))
        self._announcements[host.name] = (announcement, on_discovered)

    def list_answering(self, host: Host) -> list[PeerCandidate]:
        """Return the running nodes at the site of `host` that can exchange multicast packets with it."""
        network = host.network
        answering = []
        for name, (announcement, _) in self._announcements.items():
            other = network.host(name)
            is_neighbor = other is not host and other.site == host.site and bool(other.listeners)
            if is_neighbor and network.can_deliver(host.name, name) and network.can_deliver(name, host.name):
                answering.append(announcement)
        return answering

    def reannounce(self, host: Host) -> None:
        """Announce the node on `host` at its new address."""
        if (entry := self._announcements.get(host.name)) is not None:
            announcement, on_discovered = entry
            self.join(host, replace(announcement, address=(host.address, announcement.address[1])), on_discovered)

    def leave(self, host: Host) -> None:
        """Stop announcing `host`."""
        self._announcements.pop(host.name, None)


def _as_heard(announcement: PeerCandidate, sender: Host, listener: Host) -> PeerCandidate:
    if sender.site == listener.site:
        return announcement
    return replace(announcement, address=(sender.tunnel_address, announcement.address[1]))
