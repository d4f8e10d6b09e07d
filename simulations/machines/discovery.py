"""mDNS for nodes on one in-memory network: each hears of all others a second later."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import TYPE_CHECKING

from ...common.discovery.sightings import Announcement, Sighting

if TYPE_CHECKING:
    from .network import Host


class InMemoryDiscovery:
    """One node's discovery (`sightings.Discovery`)."""

    DELAY_S = 1.0

    def __init__(self, lan: Lan, host: Host) -> None:
        self._lan = lan
        self._host = host

    async def start(self, me: Announcement, found: Callable[[Sighting], None]) -> None:
        """Announce `me`, and hear the others."""
        self._lan.join(self._host, Sighting(me.id, me.boot, me.name, (self._host.address, me.peer_port)), found)

    async def stop(self) -> None:
        """Say goodbye."""
        self._lan.leave(self._host)


class Lan:
    """Passes announcements between the nodes of one network."""

    def __init__(self) -> None:
        self._heard: dict[str, tuple[Sighting, Callable[[Sighting], None]]] = {}

    def join(self, host: Host, me: Sighting, found: Callable[[Sighting], None]) -> None:
        """Announce `me` to all others, and report them to it."""
        loop = asyncio.get_running_loop()
        for name, (other, tell) in self._heard.items():
            if name != host.name:
                loop.call_later(InMemoryDiscovery.DELAY_S, found, other)
                loop.call_later(InMemoryDiscovery.DELAY_S, tell, me)
        self._heard[host.name] = (me, found)

    def moved(self, host: Host) -> None:
        """Announce the node on `host` at its new address."""
        if (heard := self._heard.get(host.name)) is not None:
            me, found = heard
            self.join(host, replace(me, address=(host.address, me.address[1])), found)

    def leave(self, host: Host) -> None:
        """Stop announcing `host`."""
        self._heard.pop(host.name, None)
