"""Judges the claims in announcements: a plausible one leads to a handshake, never more. Pure."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import IPv4Address, IPv4Network
from typing import Protocol

from ...protocol.errors import InvalidValue
from .interfaces import InterfaceAddress

# A flood of announcements costs at most this many handshakes a round. A LAN of 200 nodes on two interfaces fits.
SIGHTINGS_MAX = 512
# One string of a TXT record holds 255 bytes, of which the longest key and its `=` take 8.
TXT_VALUE_BYTES_MAX = 240
TXT_BYTES_MAX = 1024

_ID = re.compile(r"[0-9a-f]{32}", re.ASCII)
_NUMBER = re.compile(r"[0-9]{1,5}", re.ASCII)
_PRIVATE = [IPv4Network(network) for network in ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")]


@dataclass(frozen=True, slots=True)
class Announcement:
    """A node's announcement. `id` and `boot` are 32 hexadecimal digits; `http_port` 0: no HTTP for other machines.

    InvalidValue for a name or cluster over 240 bytes of UTF-8, or with unprintable characters.
    """

    id: str
    boot: str
    name: str
    cluster: str
    protocol_version: int
    peer_port: int
    http_port: int

    def __post_init__(self) -> None:
        assert _ID.fullmatch(self.id), self.id
        assert _ID.fullmatch(self.boot), self.boot
        for what, value in (("node name", self.name), ("cluster name", self.cluster)):
            if not _is_name(value):
                raise InvalidValue(f"{what} {value[:80]!a}: at most {TXT_VALUE_BYTES_MAX} printable bytes")


@dataclass(frozen=True, slots=True)
class Sighting:
    """A claim that a node can be dialled at an address."""

    id: str
    """As claimed; "" for a seed, of which only the address is known."""
    boot: str
    name: str
    address: tuple[str, int]
    """Host and port for peers. A loopback address is valid on this machine only: never pass it on to other nodes."""


class Discovery(Protocol):
    """Finds other nodes."""

    async def start(self, me: Announcement, found: Callable[[Sighting], None]) -> None:
        """Begin, and return without waiting. Calls `found` in this event loop.

        `found` gets a node that is still announced again and again, at each of its addresses: a sighting of a healthy
        member must cost nothing.
        """

    async def stop(self) -> None:
        """Say goodbye, within a second. Never raises; harmless when repeated or before `start`."""


@dataclass(frozen=True, slots=True)
class Claim:
    """One node's announcement as heard on one interface: well-formed, but not proven."""

    id: str
    boot: str
    name: str
    cluster: str
    protocol_version: int
    address: tuple[str, int]
    http_port: int
    heard_on: InterfaceAddress


class Ignored(StrEnum):
    """Why an announcement was ignored."""

    MALFORMED = "malformed"
    BAD_ADDRESS = "bad_address"
    OTHER_CLUSTER = "other_cluster"
    TOO_MANY = "too_many"


def read_claim(txt: bytes, port: int | None, addresses: Iterable[str], heard_on: InterfaceAddress) -> Claim | Ignored:
    """The claim in a service's records, or why there is none. `addresses` are IPv4 and in the sender's order.

    The address must be a neighbour's: on the interface's own network or a private one, so that no announcement makes us
    dial the internet, and loopback only if heard on loopback.
    """
    values = _txt_values(txt)
    if values is None or port is None or not 0 < port < 65536:
        return Ignored.MALFORMED
    node, boot, name, cluster = (values.get(key, "") for key in ("id", "boot", "name", "cluster"))
    version, http = values.get("version", ""), values.get("http", "")
    if not (_ID.fullmatch(node) and _ID.fullmatch(boot) and _is_name(name) and _is_name(cluster)):
        return Ignored.MALFORMED
    if not (_NUMBER.fullmatch(version) and _NUMBER.fullmatch(http) and int(http) < 65536):
        return Ignored.MALFORMED
    for address in addresses:
        if _is_neighbour(IPv4Address(address), heard_on):
            return Claim(node, boot, name, cluster, int(version), (address, port), int(http), heard_on)
    return Ignored.BAD_ADDRESS


class Sightings:
    """Picks the claims worth a handshake: each of our cluster once a round, at most `SIGHTINGS_MAX`."""

    def __init__(self, me: Announcement) -> None:
        self.ignored: Counter[Ignored] = Counter()
        self._me = me
        self._reported: set[Sighting] = set()  # only looked up, never walked: its order decides nothing
        self._overflowed = False

    def judge(self, claim: Claim | Ignored) -> Sighting | None:
        """The sighting to report; None if the claim is our own, was reported in this round, or is ignored and counted.

        Our id with another boot id is reported: that reveals a cloned disk.
        """
        if isinstance(claim, Ignored):
            self.ignored[claim] += 1
            return None
        if (claim.id, claim.boot) == (self._me.id, self._me.boot):
            return None
        if claim.cluster != self._me.cluster:
            self.ignored[Ignored.OTHER_CLUSTER] += 1
            return None
        sighting = Sighting(claim.id, claim.boot, claim.name, claim.address)
        if sighting in self._reported:
            return None
        if len(self._reported) >= SIGHTINGS_MAX:
            self.ignored[Ignored.TOO_MANY] += 1
            self._overflowed = True
            return None
        self._reported.add(sighting)
        return sighting

    def new_round(self) -> bool:
        """Begin a round in which all claims count again; whether the last one had too little room."""
        overflowed, self._overflowed = self._overflowed, False
        self._reported.clear()
        return overflowed


def _txt_values(txt: bytes) -> dict[str, str] | None:
    """The `key=value` strings of a TXT record (RFC 6763, 6.4: the first of a key counts); None if it is not one."""
    if len(txt) > TXT_BYTES_MAX:
        return None
    values: dict[str, str] = {}
    while txt:
        text, txt = txt[1 : 1 + txt[0]], txt[1 + txt[0] :]
        try:
            key, _, value = text.decode().partition("=")
        except UnicodeDecodeError:
            return None
        values.setdefault(key.lower(), value)
    return values


def _is_name(value: str) -> bool:
    # What does not print could write lines of its own into logs and terminals.
    return len(value.encode("utf-8", "replace")) <= TXT_VALUE_BYTES_MAX and value.isprintable()


def _is_neighbour(address: IPv4Address, heard_on: InterfaceAddress) -> bool:
    network = heard_on.network
    if heard_on.is_loopback or address.is_loopback:
        return heard_on.is_loopback and address.is_loopback
    if address.is_multicast or address.is_reserved or address.is_unspecified:
        return False
    if address in network:
        return network.num_addresses <= 2 or address not in (network.network_address, network.broadcast_address)
    return any(address in private for private in _PRIVATE)
