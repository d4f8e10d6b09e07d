"""Persists peer addresses so that a restarted node can rejoin its cluster where mDNS is blocked.

An address is just a hint, and the peer must authenticate again. The book also remembers which members have departed.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import msgspec

from ...protocol.messages import INCARNATION_MAX, BootRank, ListVersion, Presence
from ..files import SmallFileWriter, load_small_file

# Every entry is dialed at startup, so more would only be slower. One reachable peer provides the full member list.
PEERS_MAX = 256
FILE_BYTES_MAX = 512 * 1024
TEXT_CHARS_MAX = 255


class SavedPeer(msgspec.Struct, frozen=True):
    """A peer's identity, with the peer address and boot ID that it had when it was last reached."""

    id: str
    name: str
    address: tuple[str, int]
    boot: str
    incarnation: int = 0
    presence: Presence = Presence.SEEN
    list_version: ListVersion = 0
    boot_rank: BootRank | None = None
    has_left: bool = False
    is_recopied: bool = False
    replicated_at_s: int | None = None
    """The Unix time at which this node first found the peer to be replicated, but not recopied."""
    encoder: str = ""
    """The name of the default encoder that it reported in this boot, if this node has asked."""

    def __post_init__(self) -> None:
        host, port = self.address
        for text in (self.id, self.name, self.boot, host, self.encoder):
            if len(text) > TEXT_CHARS_MAX or not text.isprintable():
                raise ValueError(f"{text[:80]!a}: expected at most {TEXT_CHARS_MAX} printable characters")
        if not 0 <= self.incarnation <= INCARNATION_MAX:
            raise ValueError(f"incarnation {self.incarnation}: expected 0 to {INCARNATION_MAX}")
        if not self.id or not host or not 0 < port < 65536:
            raise ValueError(f"peer {self.id!a} at {host!a}, port {port}: expected an ID, a host and a port of 1-65535")


class _File(msgspec.Struct, frozen=True):
    """The contents of `peers.json`, with the least recently seen peer first."""

    peers: list[SavedPeer]


class _UncheckedFile(msgspec.Struct, frozen=True):
    peers: list[dict[str, Any]]


def _decode_peers(content: bytes) -> list[SavedPeer]:
    """Parse the `peers.json` of any release.

    Releases up to 0.10.0 did not save `is_recopied`, and never withdrew a verdict of `REPLICATED`. Withdrawing it now
    would leave the member away for good, because no node still has the key list that could restore the verdict.
    """
    peers = []
    for fields in msgspec.json.decode(content, type=_UncheckedFile).peers:
        peer = msgspec.convert(fields, SavedPeer)
        if "is_recopied" not in fields and peer.presence is Presence.REPLICATED and peer.list_version:
            peer = msgspec.structs.replace(peer, is_recopied=True)
        peers.append(peer)
    return peers


class AddressBook:
    """The `PEERS_MAX` most recently seen peers. If `path` is None, they are kept only in memory."""

    def __init__(self, path: Path | None) -> None:
        """Load `path` with blocking I/O. An invalid file is moved aside, and the address book starts empty."""
        self._path = path
        self._peers: dict[str, SavedPeer] = {}
        self._is_dirty = False
        self._files = SmallFileWriter("peers")
        if path is None:
            return
        for peer in load_small_file(path, FILE_BYTES_MAX, _decode_peers) or ():
            self.add(peer)
        self._is_dirty = False

    def peers(self) -> list[SavedPeer]:
        """Return all peers, most recently seen first."""
        return list(reversed(self._peers.values()))

    def get(self, node: str) -> SavedPeer | None:
        return self._peers.get(node)

    def add(self, peer: SavedPeer) -> None:
        """Record `peer` as the most recently seen. Beyond `PEERS_MAX`, evict the oldest, preferably not one away."""
        self._is_dirty |= self._peers.pop(peer.id, None) != peer
        self._peers[peer.id] = peer
        if len(self._peers) > PEERS_MAX:
            older = list(self._peers.values())[:-1]
            del self._peers[min(older, key=lambda each: each.presence is Presence.AWAY).id]

    def clear(self) -> None:
        self._is_dirty |= bool(self._peers)
        self._peers.clear()

    @property
    def needs_save(self) -> bool:
        """Whether there are unsaved changes and a write may be attempted now."""
        return self._is_dirty and self._path is not None and self._files.is_ready

    async def save(self) -> bool:
        """Write any changes without blocking the event loop, and return whether the file is up to date.

        This method never raises. To limit wear on SD cards, a change of order alone is not written.
        """
        if self._path is None:
            return False
        async with self._files.lock:
            if self._is_dirty:
                self._is_dirty = False
                content = msgspec.json.format(msgspec.json.encode(_File(list(self._peers.values()))))
                if not await self._files.replace(self._path, content):
                    self._is_dirty = True
                    return False
        return True
