"""Tracks which peers store which keys by replicating their key lists (`journal.py`) as fingerprints.

**Versioning** follows Scuttlebutt (van Renesse, Dumitriu, Gough, Thomas, "Efficient Reconciliation and Flow Control for
Anti-Entropy Protocols", LADIS 2008, section 3). Each node is the only writer of its list and numbers its changes. When
two nodes exchange datagrams, each states the version that it has of the other's list and receives the delta. Unlike in
Scuttlebutt, a node never relays third-party lists, so updates are first-hand and message size is independent of cluster
size. `directory_sync.py` describes how updates are delivered.

**Stale entries are harmless.** Requesting a key that a peer no longer has costs one hop, and the miss corrects the
directory (`record_miss`).

**Memory is bounded.** A node tracks up to 64 peers, as many as it would otherwise query individually. In a larger
cluster it samples them by a hash of both node IDs. The directory holds at most 4 million keys, which take 16 MB.
"""

from __future__ import annotations

from array import array
from typing import TYPE_CHECKING

import xxhash

from ...protocol import fingerprints as codes
from ...protocol.datagrams import ListNews
from ...protocol.errors import RemoteProtocolError
from ...protocol.messages import Keys
from .holdings import Holdings
from .journal import Journal, boot_of

if TYPE_CHECKING:
    from .ring import NodeId


FOLLOWED_MAX = 64
ENTRIES_MAX = 4_000_000


class _Followed:
    """The local replica of a peer's key list, with its version."""

    __slots__ = ("holdings", "version")

    def __init__(self) -> None:
        self.holdings = Holdings()
        self.version = 0


class Directory:
    """Holds replicas of the peers' key lists, and tracks which version of the local list each peer has."""

    def __init__(self, me: NodeId, journal: Journal) -> None:
        self.journal = journal
        self.entries = 0
        """The total number of keys in all tracked lists."""
        self.changes = 0
        """Incremented whenever a list is first received or is dropped."""
        self._me = me
        self._followed: dict[NodeId, _Followed] = {}
        self._without_room: dict[NodeId, None] = {}
        self._drawn: dict[NodeId, bool] = {}  # Cached sampling decisions for a cluster of `_sampled_for_size`.
        self._drawn_of = 0
        self._they_have: dict[NodeId, int] = {}  # The version of the local list that each peer has.

    # Queries

    def holders(self, key: bytes) -> list[NodeId]:
        """Return the peers whose key lists contain `key`, in arbitrary order."""
        fingerprint = codes.fingerprint(key)
        return [node for node, key_list in self._followed.items() if fingerprint in key_list.holdings]

    def has(self, node: NodeId) -> int:
        """Return the locally known version of the key list of `node`, or 0 if the list is unknown."""
        key_list = self._followed.get(node)
        return key_list.version if key_list is not None else 0

    def fingerprints(self, node: NodeId) -> array[int]:
        """Return the sorted fingerprints in the key list of `node`. The caller must not modify the array."""
        key_list = self._followed.get(node)
        return key_list.holdings.fingerprints() if key_list is not None else array("I")

    def is_followed(self, node: NodeId, members: int) -> bool:
        """Return whether this node should replicate the key list of `node` in a cluster of the given size."""
        if node in self._without_room:
            return False
        if members <= FOLLOWED_MAX + 1:
            return True
        if members != self._drawn_of:
            self._drawn_of = members
            self._drawn.clear()
        is_sampled = self._drawn.get(node)
        if is_sampled is None:
            digest = xxhash.xxh32_intdigest(f"{self._me}\0{node}".encode())
            is_sampled = self._drawn[node] = digest * members < FOLLOWED_MAX << 32
        return is_sampled

    # Updates in datagrams

    def news_for(self, node: NodeId, members: int) -> ListNews:
        """Return the key list update to piggyback on a probe or ack to `node`, and assume that it will be delivered."""
        version = self.journal.settle()
        changes = None
        peer_version = self._they_have.get(node, version)
        if peer_version != version and (changes := self.journal.changes(peer_version)) is not None:
            self._they_have[node] = version  # If the datagram is lost, the next one from `node` corrects this.
        if not self.is_followed(node, members):
            return ListNews(version, None, changes)
        key_list = self._followed.get(node)
        return ListNews(version, key_list.version if key_list is not None else 0, changes)

    def heard(self, node: NodeId, news: ListNews, members: int) -> bool:
        """Apply a piggybacked update from `node`, and return whether the replica of its list is still out of date.

        Raises `RemoteProtocolError` if the update is malformed.
        """
        if news.has is None:
            self._they_have.pop(node, None)
        else:
            self._they_have[node] = news.has
        if not self.is_followed(node, members):
            self._drop(node)
            return False
        key_list = self._followed.get(node)
        if key_list is None:
            key_list = self._followed[node] = _Followed()
        if (changes := news.changes) is not None:
            added, removed = codes.from_list(changes.added), codes.from_list(changes.removed)
            if changes.since:
                self._apply(node, changes.since, news.version, added, removed)
            else:
                self._replace(node, array("I", sorted(set(added))), news.version)
        return key_list.version != news.version

    # Updates over TCP

    def take(self, node: NodeId, keys: Keys, blob: bytes | memoryview) -> None:
        """Apply a snapshot or delta fetched from `node`. Raises `RemoteProtocolError` if it is malformed."""
        if not keys.since:
            self._replace(node, codes.unpack(keys.added, blob), keys.until)
            return
        size = codes.FINGERPRINT_BYTES
        if len(blob) != (keys.added + keys.removed) * size:
            raise RemoteProtocolError(
                f"a delta of {len(blob)} bytes does not match {keys.added} added and {keys.removed} removed keys"
            )
        added = codes.from_list(blob[: keys.added * size])
        removed = codes.from_list(blob[keys.added * size :])
        self._apply(node, keys.since, keys.until, added, removed)

    def _apply(self, node: NodeId, since: int, until: int, added: list[int], removed: list[int]) -> None:
        """Advance the key list of `node` to version `until`. Do nothing unless its version is in [`since`, `until`)."""
        boot = boot_of(until)
        if boot_of(since) != boot:
            raise RemoteProtocolError(f"the key list delta from version {since} to {until} spans two boots")
        key_list = self._followed.get(node)
        if key_list is None or not since <= key_list.version < until or boot_of(key_list.version) != boot:
            return
        if self._has_room(node, len(added)):
            self.entries += key_list.holdings.update(added, removed)
            key_list.version = until

    def _replace(self, node: NodeId, held: array[int], version: int) -> None:
        """Replace the key list of `node` with `snapshot`, unless the replica is already at `version` or newer."""
        key_list = self._followed.get(node)
        if key_list is None or (boot_of(key_list.version) == boot_of(version) and version <= key_list.version):
            return
        if self._has_room(node, len(held) - len(key_list.holdings)):
            self.changes += not key_list.version
            self.entries += len(held) - len(key_list.holdings)
            key_list.holdings.replace(held)
            key_list.version = version

    def _has_room(self, node: NodeId, more: int) -> bool:
        """Return whether `count` more keys fit in the directory. If they do not, stop tracking `node`."""
        if self.entries + more <= ENTRIES_MAX:
            return True
        self._without_room[node] = None
        self._drop(node)
        return False

    def _drop(self, node: NodeId) -> None:
        """Discard the replica of the key list of `node`, if any."""
        if (key_list := self._followed.pop(node, None)) is not None:
            self.entries -= len(key_list.holdings)
            self.changes += 1

    # Corrections

    def correct(self, node: NodeId, key: bytes) -> None:
        """Remove `key` from the key list of `node` after that peer reported a miss."""
        key_list = self._followed.get(node)
        if key_list is not None and key_list.holdings.discard(codes.fingerprint(key)):
            self.entries -= 1

    def forget(self, node: NodeId) -> None:
        """Discard all state for `node`, which has died or left."""
        self._they_have.pop(node, None)
        if node in self._followed or node in self._without_room:
            self._drop(node)
            self._without_room.clear()  # Lists that did not fit before may fit now.

    def check(self) -> None:
        """Assert the internal invariants."""
        self.journal.check()
        assert self.entries == sum(len(key_list.holdings) for key_list in self._followed.values()) <= ENTRIES_MAX
        for key_list in self._followed.values():
            key_list.holdings.check()
