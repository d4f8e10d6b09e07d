"""Former members, remembered on disk: nodes to dial after a restart where mDNS is blocked.

The book lists only peers that passed the handshake. An entry is still just a hint: the peer must pass it again.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from ..files import SmallFiles, decoded_small_file

# A start dials each of them, so more would only be slower; one peer that answers names the others.
PEERS_MAX = 256
FILE_BYTES_MAX = 512 * 1024
TEXT_CHARS_MAX = 255


class RememberedPeer(msgspec.Struct, frozen=True):
    """Where a peer was last reached: `address` is host and port for peers, `boot` the boot it had then."""

    id: str
    name: str
    address: tuple[str, int]
    boot: str

    def __post_init__(self) -> None:
        host, port = self.address
        for text in (self.id, self.name, self.boot, host):
            if len(text) > TEXT_CHARS_MAX or not text.isprintable():
                raise ValueError(f"{text[:80]!a}: expected at most {TEXT_CHARS_MAX} characters that print")
        if not self.id or not host or not 0 < port < 65536:
            raise ValueError(f"no peer can be dialled with id {self.id!a} at {host!a}, port {port}")


class _File(msgspec.Struct, frozen=True):
    """The content of `peers.json`, the peer met longest ago first."""

    peers: list[RememberedPeer]


class AddressBook:
    """The last `PEERS_MAX` peers met. With `path` None it does not outlive the process."""

    def __init__(self, path: Path | None) -> None:
        """Read `path`, a blocking call. An unusable file is set aside, and the book starts empty."""
        self._path = path
        self._peers: dict[str, RememberedPeer] = {}
        self._changed = False
        self._files = SmallFiles("peers")
        if path is None:
            return
        if (found := decoded_small_file(path, FILE_BYTES_MAX, msgspec.json.Decoder(_File).decode)) is not None:
            for peer in found.peers:
                self.remember(peer)
            self._changed = False

    def peers(self) -> list[RememberedPeer]:
        """All remembered peers, the last met first."""
        return list(reversed(self._peers.values()))

    def remember(self, peer: RememberedPeer) -> None:
        """Put the peer first, and drop the one met longest ago if there are more than `PEERS_MAX`."""
        self._changed |= self._peers.pop(peer.id, None) != peer
        self._peers[peer.id] = peer
        if len(self._peers) > PEERS_MAX:
            del self._peers[next(iter(self._peers))]

    @property
    def has_news(self) -> bool:
        """Whether there are changes to write now."""
        return self._changed and self._path is not None and self._files.are_due

    async def save(self) -> bool:
        """Write the book off the event loop if it changed; whether the disk holds it now. Never raises.

        A change of order alone is not worth the wear of an SD card.
        """
        if self._path is None:
            return False
        async with self._files.lock:
            if self._changed:
                self._changed = False
                content = msgspec.json.format(msgspec.json.encode(_File(list(self._peers.values()))))
                if not await self._files.replace(self._path, content):
                    self._changed = True
                    return False
        return True
