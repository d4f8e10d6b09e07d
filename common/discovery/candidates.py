"""Parses and filters untrusted mDNS announcements. A valid one yields only a candidate for a handshake."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from typing import Protocol

from ...compat import StrEnum
from ...protocol.errors import InvalidValue
from .interfaces import InterfaceAddress

# Limits the handshakes per round during an announcement flood. It allows for 200 nodes on two interfaces.
CANDIDATES_MAX = 512
# One string of a TXT record holds 255 bytes, of which the longest key and its `=` take 8.
TXT_VALUE_BYTES_MAX = 240
TXT_BYTES_MAX = 1024

_ID = re.compile(r"[0-9a-f]{32}", re.ASCII)
_NUMBER = re.compile(r"[0-9]{1,5}", re.ASCII)
_PRIVATE = [IPv4Network(network) for network in ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16")]


@dataclass(frozen=True, slots=True)
class Announcement:
    """The information that a node publishes over mDNS.

    `id` and `boot` are 32 hexadecimal digits. `http_port` is 0 if the node serves no HTTP to other machines. Raises
    `InvalidValue` if `name` or `cluster` exceeds 240 bytes of UTF-8 or contains unprintable characters.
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
        for label, value in (("node name", self.name), ("cluster name", self.cluster)):
            if not _is_valid_name(value):
                raise InvalidValue(f"{label} {value[:80]!a}: expected at most {TXT_VALUE_BYTES_MAX} printable bytes")


@dataclass(frozen=True, slots=True)
class PeerCandidate:
    """An unverified address at which a peer may be listening."""

    id: str
    """The claimed node ID. It is empty for a seed, for which only the address is known."""
    boot: str
    name: str
    address: tuple[str, int]
    """The peer host and port. Never forward a loopback address to other nodes."""


class Discovery(Protocol):
    """Finds other nodes."""

    async def start(self, me: Announcement, on_discovered: Callable[[PeerCandidate], None]) -> None:
        """Start announcing `me` in the background, and call `on_discovered` on this event loop for each peer found.

        A node is reported repeatedly, at each of its addresses, for as long as it is announced. The callback must
        therefore be cheap for healthy members.
        """

    async def find_running(self) -> list[PeerCandidate]:
        """Return some of the discovered peers that answer now. A killed node stays announced, but does not answer."""

    async def stop(self) -> None:
        """Withdraw the announcement within a second. This never raises, and is safe to call twice or before `start`."""


@dataclass(frozen=True, slots=True)
class ServiceRecord:
    """A well-formed but unauthenticated announcement, as received on one interface."""

    id: str
    boot: str
    name: str
    cluster: str
    protocol_version: int
    address: tuple[str, int]
    http_port: int
    received_on: InterfaceAddress


class IgnoreReason(StrEnum):
    """Why an announcement was ignored."""

    MALFORMED = "malformed"
    BAD_ADDRESS = "bad_address"
    OTHER_CLUSTER = "other_cluster"
    TOO_MANY = "too_many"


def parse_service_record(
    txt: bytes, port: int | None, addresses: Iterable[str], received_on: InterfaceAddress
) -> ServiceRecord | IgnoreReason:
    """Parse a service's DNS records into a `ServiceRecord`, or return the reason to ignore them.

    `addresses` are IPv4 addresses in the sender's order, and the first acceptable one is used. It must be on the
    interface's subnet or a private network, so that an announcement cannot make this node dial the internet. A loopback
    address is accepted only on the loopback interface.
    """
    values = _parse_txt(txt)
    if values is None or port is None or not 0 < port < 65536:
        return IgnoreReason.MALFORMED
    node, boot, name, cluster = (values.get(key, "") for key in ("id", "boot", "name", "cluster"))
    version, http = values.get("version", ""), values.get("http", "")
    if not (_ID.fullmatch(node) and _ID.fullmatch(boot) and _is_valid_name(name) and _is_valid_name(cluster)):
        return IgnoreReason.MALFORMED
    if not (_NUMBER.fullmatch(version) and _NUMBER.fullmatch(http) and int(http) < 65536):
        return IgnoreReason.MALFORMED
    for address in addresses:
        if _is_neighbor(IPv4Address(address), received_on):
            return ServiceRecord(node, boot, name, cluster, int(version), (address, port), int(http), received_on)
    return IgnoreReason.BAD_ADDRESS


class CandidateFilter:
    """Selects the records to dial: each one of this cluster once per round, up to `CANDIDATES_MAX`."""

    def __init__(self, me: Announcement) -> None:
        self.ignored: Counter[IgnoreReason] = Counter()
        self._me = me
        self._reported: set[PeerCandidate] = set()  # Never iterated, so set order cannot affect determinism.
        self._overflowed = False

    def admit(self, record: ServiceRecord | IgnoreReason) -> PeerCandidate | None:
        """Return a candidate to dial, or None if `record` is this node's own, a duplicate in this round, or ignored.

        Ignored records are counted. A record with this node's ID but another boot ID is returned, because it reveals a
        cloned disk.
        """
        if isinstance(record, IgnoreReason):
            self.ignored[record] += 1
            return None
        if (record.id, record.boot) == (self._me.id, self._me.boot):
            return None
        if record.cluster != self._me.cluster:
            self.ignored[IgnoreReason.OTHER_CLUSTER] += 1
            return None
        candidate = PeerCandidate(record.id, record.boot, record.name, record.address)
        if candidate in self._reported:
            return None
        if len(self._reported) >= CANDIDATES_MAX:
            self.ignored[IgnoreReason.TOO_MANY] += 1
            self._overflowed = True
            return None
        self._reported.add(candidate)
        return candidate

    def start_round(self) -> bool:
        """Start a round in which every record may be reported again, and return whether the last round overflowed."""
        overflowed, self._overflowed = self._overflowed, False
        self._reported.clear()
        return overflowed


def _parse_txt(txt: bytes) -> dict[str, str] | None:
    """Parse the `key=value` strings of a TXT record, or return None if it is malformed.

    The first occurrence of a key wins (RFC 6763, section 6.4).
    """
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


def _is_valid_name(value: str) -> bool:
    """Return whether `value` is printable and fits in a TXT record."""
    # Unprintable characters could inject lines into logs and terminals.
    return len(value.encode("utf-8", "replace")) <= TXT_VALUE_BYTES_MAX and value.isprintable()


def _is_neighbor(address: IPv4Address, received_on: InterfaceAddress) -> bool:
    """Return whether `address` is a unicast address on the receiving interface's subnet or on a private network."""
    network = received_on.network
    if received_on.is_loopback or address.is_loopback:
        return received_on.is_loopback and address.is_loopback
    if address.is_multicast or address.is_reserved or address.is_unspecified:
        return False
    if address in network:
        return network.num_addresses <= 2 or address not in (network.network_address, network.broadcast_address)
    return any(address in private for private in _PRIVATE)
