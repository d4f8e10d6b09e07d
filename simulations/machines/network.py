"""A network in memory: hosts, their links, and faults.

Gives a node what TCP gives it: ordered bytes between two protocols, refused, hanging and broken connections, and
senders that must pause; and what UDP gives it (`datagrams.py`). Everything follows the running loop's clock, so on
virtual time it is repeatable.
"""

from __future__ import annotations

import asyncio
import itertools
import random
from collections import deque
from collections.abc import Callable
from typing import TypeVar

from ...common.network.base import Address
from .datagrams import InMemoryDatagrams
from .links import LINKS, Access, Channel, Link, Path
from .transport import InMemoryTransport

_P = TypeVar("_P", bound=asyncio.BaseProtocol)


class InMemoryNetwork:
    """All hosts and the paths between them."""

    def __init__(self, link: Link = LINKS["lan"], *, seed: object = 0) -> None:
        """`link`: the link of hosts that name no other."""
        self.bytes_sent = 0
        self._link = link
        self.seed = seed
        self.hosts: dict[str, Host] = {}
        self._at: dict[str, Host | None] = {}  # by address; None where a host was before it moved
        self._asleep: set[str] = set()
        self._channels: dict[str, Channel] = {}
        self._cut: set[tuple[str, str]] = set()
        self._frozen: set[str] = set()
        self._held: dict[tuple[str, str], deque[Callable[[], None]]] = {}
        self.is_whole = True

    def host(self, name: str, link: Link | None = None) -> Host:
        """The host of that name, created if missing."""
        if name not in self.hosts:
            self.hosts[name] = self._at[name] = Host(self, name, self._access(link or self._link))
        return self.hosts[name]

    def at(self, address: str) -> Host | None:
        """The host at `address`, which is its name until it moves."""
        return self._at[address] if address in self._at else self.host(address)

    def path(self, source: str, target: str) -> Path:
        """A path from one host to another, for one of their connections."""
        return Path(self.host(source).access, self.host(target).access, self.host(source).rng)

    def _access(self, link: Link) -> Access:
        if not link.is_shared:
            return Access(link)
        channel = self._channels.setdefault(link.name, Channel(link.down_bytes_per_s))
        return Access(link, channel)

    # -- faults -------------------------------------------------------------------------------------------------

    def cut(self, a: str, b: str) -> None:
        """Let nothing pass between `a` and `b`; data waits, as TCP would send it again."""
        self._cut |= {(a, b), (b, a)}
        self.is_whole = False

    def cut_one_way(self, source: str, target: str) -> None:
        """Let nothing pass from `source` to `target`; the other direction works."""
        self._cut.add((source, target))
        self.is_whole = False

    def heal(self) -> None:
        """Let everything pass again."""
        self._cut.clear()
        self._release()

    def freeze(self, host: str) -> None:
        """Stop the process on `host` like SIGSTOP: its kernel still accepts connections, but nothing is read."""
        self._frozen.add(host)
        self.is_whole = False

    def thaw(self, host: str) -> None:
        """Continue the process on `host`, like SIGCONT."""
        self._frozen.discard(host)
        self._release()
        for socket in tuple(self.host(host).sockets.values()):
            socket.read()

    def move(self, host: str, address: str) -> None:
        """Give `host` another address: its connections lead nowhere any more, and neither side is told."""
        moving = self.host(host)
        if self._at.get(moving.address) is moving:
            self._at[moving.address] = None
        self._at[address] = moving
        moving.address = address
        for transport in moving.transports.values():
            transport.leads_nowhere = transport.other.leads_nowhere = True

    def put_to_sleep(self, host: str) -> None:
        """Suspend the device: it neither hears nor says anything until `wake`."""
        self._asleep.add(host)
        self.is_whole = False

    def wake(self, host: str) -> None:
        """Resume the device."""
        self._asleep.discard(host)
        self._release()

    def slow_down(self, host: str, extra_delay_s: float) -> None:
        """Delay everything to and from `host` by `extra_delay_s`; 0 ends that."""
        self.host(host).access.extra_delay_s = extra_delay_s

    def crash(self, host: str) -> None:
        """End the process on `host`: its connections break, its ports refuse."""
        self.host(host).crash()

    # -- for hosts and connections ------------------------------------------------------------------------------

    def passes(self, source: str, target: str) -> bool:
        """Whether bytes pass from one host to the other now."""
        return not self.is_cut(source, target) and not self._frozen & {source, target}

    def deliver(self, source: str, target: str, action: Callable[[], None]) -> None:
        """Do `action` now, or in order once bytes pass from `source` to `target` again."""
        if self.is_whole:
            action()
            return
        held = self._held.setdefault((source, target), deque())
        if held or not self.passes(source, target):
            held.append(action)
        else:
            action()

    def is_cut(self, source: str, target: str) -> bool:
        """Whether the way from one host to the other is cut, or one of them asleep."""
        return (source, target) in self._cut or not self._asleep.isdisjoint((source, target))

    def is_frozen(self, host: str) -> bool:
        """Whether the host's process is stopped."""
        return host in self._frozen

    def listener(self, address: Address) -> Callable[[], asyncio.BaseProtocol] | None:
        """The protocol factory that accepts connections at `address`; None if there is none."""
        host = self._at.get(address[0])
        return host.listeners.get(address[1]) if host is not None else None

    def _release(self) -> None:
        for (source, target), held in self._held.items():
            while held and self.passes(source, target):
                held.popleft()()
        self.is_whole = not (self._cut or self._frozen or self._asleep or any(self._held.values()))


class Host:
    """One device's network (`Network`)."""

    def __init__(self, network: InMemoryNetwork, name: str, access: Access) -> None:
        self.network = network
        self.name = name
        self.address = name
        self.access = access
        self.bytes_sent = 0
        """On connections and in datagrams."""
        self.bytes_received = 0
        self.listeners: dict[int, Callable[[], asyncio.BaseProtocol]] = {}
        self.transports: dict[int, InMemoryTransport] = {}
        self.sockets: dict[int, InMemoryDatagrams] = {}
        self.datagrams_sent = 0
        self.rng = random.Random(f"{network.seed}:{name}")
        self._free_ports = itertools.count(49152)

    async def connect(self, protocol_factory: Callable[[], _P], address: Address) -> _P:
        """A connection to `address`: made or refused after a round trip, or never answered."""
        loop = asyncio.get_running_loop()
        network, remote = self.network, self.network.at(address[0])
        if remote is None:
            await loop.create_future()  # nobody is there to refuse it
            raise AssertionError
        there, back = network.path(self.name, remote.name), network.path(remote.name, self.name)
        await asyncio.sleep(back.carry(there.carry(loop.time(), 0), 0) - loop.time())
        if not (network.is_whole or network.is_frozen(remote.name)):  # the kernel of a stopped process accepts
            reachable: asyncio.Future[None] = loop.create_future()

            def arrive() -> None:
                if not reachable.done():
                    reachable.set_result(None)

            network.deliver(self.name, remote.name, arrive)
            await reachable
        accept = network.listener(address)
        if accept is None:
            raise ConnectionRefusedError(f"nothing listens at {address[0]}:{address[1]}")
        near, far = protocol_factory(), accept()
        ours = InMemoryTransport(self, remote, there, near, address[1])
        theirs = InMemoryTransport(remote, self, back, far, 0)
        ours.other, theirs.other = theirs, ours
        far.connection_made(theirs)
        near.connection_made(ours)
        return near

    async def listen(self, protocol_factory: Callable[[], asyncio.BaseProtocol], address: Address) -> Listener:
        """Accept connections at `address`, port 0 for a free one."""
        port = address[1] or next(self._free_ports)
        if port in self.listeners:
            raise OSError(98, f"port {port} of {self.name} is in use")
        self.listeners[port] = protocol_factory
        return Listener(self, (address[0], port))

    async def datagrams(self, receive: Callable[[bytes, Address], None], address: Address) -> InMemoryDatagrams:
        """Receive datagrams at `address`, and send from there."""
        rng = random.Random(f"{self.network.seed}:{self.name}:datagrams")
        self.sockets[address[1]] = InMemoryDatagrams(self, address[1], receive, rng)
        return self.sockets[address[1]]

    def crash(self) -> None:
        """Break all connections and free all ports."""
        self.listeners.clear()
        self.sockets.clear()
        for transport in tuple(self.transports.values()):
            transport.abort()


class Listener:
    """A port of a host that accepts connections."""

    def __init__(self, host: Host, address: Address) -> None:
        self._host = host
        self.address = address

    def close(self) -> None:
        """Accept no more connections."""
        self._host.listeners.pop(self.address[1], None)
