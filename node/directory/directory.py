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
from collections.abc import Sequence
from itertools import chain
from typing import TYPE_CHECKING

import numpy as np
import xxhash

from ...protocol import fingerprints as codes
from ...protocol.datagrams import DirectoryUpdate
from ...protocol.errors import RemoteProtocolError
from ...protocol.messages import HOLDINGS_MAX, Keys
from .fingerprint_set import FingerprintSet
from .journal import INCOMPLETE, Journal, boot_of

if TYPE_CHECKING:
    from ..discovery.node_id import NodeId


TRACKED_MAX = 64
ENTRIES_MAX = 4_000_000
# Older releases truncate their lists without marking them, so a nearly full list counts as partial too.
COMPLETE_KEYS_MAX = HOLDINGS_MAX * 15 // 16


class _PeerKeyList:
    """The local replica of a peer's key list, with its version."""

    __slots__ = ("is_partial", "keys", "version")

    def __init__(self) -> None:
        self.keys = FingerprintSet()
        self.version = 0
        self.is_partial = False


class Directory:
    """Holds replicas of the peers' key lists, and tracks which version of the local list each peer has."""

    def __init__(self, me: NodeId, journal: Journal) -> None:
        self.journal = journal
        self.entries = 0
        """The total number of keys in all tracked lists."""
        self.changes = 0
        """Incremented whenever a list is first received, is dropped, or becomes partial or complete."""
        self._me = me
        self._key_lists: dict[NodeId, _PeerKeyList] = {}
        self._over_capacity: dict[NodeId, None] = {}
        self._sampled: dict[NodeId, bool] = {}  # Cached sampling decisions for a cluster of `_sampled_for_size`.
        self._sampled_for_size = 0
        self._peer_versions: dict[NodeId, int] = {}  # The version of the local list that each peer has.

    # Queries

    def holders(self, key: bytes) -> list[NodeId]:
        """Return the peers whose key lists contain the fingerprint of `key`, unordered. The lists may be stale."""
        fingerprint = codes.fingerprint(key)
        return [node for node, key_list in self._key_lists.items() if fingerprint in key_list.keys]

    def lists_any(self, keys: Sequence[bytes]) -> bool:
        """Return whether some peer's key list contains any of `keys`."""
        fingerprints = list(map(codes.fingerprint, keys))
        return any(key_list.keys.contains_any(fingerprints) for key_list in self._key_lists.values())

    def version_of(self, node: NodeId) -> int:
        """Return the locally known version of the key list of `node`, or 0 if the list is unknown."""
        key_list = self._key_lists.get(node)
        return key_list.version if key_list is not None else 0

    def partial_peers(self) -> list[NodeId]:
        """Return the peers that may store unlisted keys, because their lists are truncated or do not fit here."""
        return [*(node for node, key_list in self._key_lists.items() if key_list.is_partial), *self._over_capacity]

    def fingerprints(self, node: NodeId) -> array[int]:
        """Return the sorted fingerprints in the key list of `node`. The caller must not modify the array."""
        key_list = self._key_lists.get(node)
        return key_list.keys.fingerprints() if key_list is not None else array("I")

    def is_covered(self, node: NodeId, others: Sequence[NodeId]) -> bool:
        """Return whether the whole key list of `node` is known, and this node or one of `others` has each key."""
        key_list = self._key_lists.get(node)
        if key_list is None or not key_list.version or key_list.is_partial:
            return False
        remaining = np.array(key_list.keys.fingerprints(), np.uint32)
        for listed in chain([self.journal.fingerprints()], map(self.fingerprints, others)):
            if listed and len(remaining):
                held = np.array(listed, np.uint32)
                remaining = remaining[held.take(np.searchsorted(held, remaining), mode="clip") != remaining]
        return not len(remaining)

    def is_tracked(self, node: NodeId, cluster_size: int) -> bool:
        """Return whether this node should replicate the key list of `node` in a cluster of the given size."""
        if node in self._over_capacity:
            return False
        if cluster_size <= TRACKED_MAX + 1:
            return True
        if cluster_size != self._sampled_for_size:
            self._sampled_for_size = cluster_size
            self._sampled.clear()
        is_sampled = self._sampled.get(node)
        if is_sampled is None:
            digest = xxhash.xxh32_intdigest(f"{self._me}\0{node}".encode())
            is_sampled = self._sampled[node] = digest * cluster_size < TRACKED_MAX << 32
        return is_sampled

    # Updates in datagrams

    def build_update(self, node: NodeId, cluster_size: int) -> DirectoryUpdate:
        """Return the key list update to piggyback on a probe or ack to `node`, and assume that it will be delivered."""
        version = self.journal.flush()
        changes = None
        peer_version = self._peer_versions.get(node, version)
        if peer_version != version and (changes := self.journal.changes(peer_version)) is not None:
            self._peer_versions[node] = version  # If the datagram is lost, the next one from `node` corrects this.
        if not self.is_tracked(node, cluster_size):
            return DirectoryUpdate(version, None, changes)
        key_list = self._key_lists.get(node)
        return DirectoryUpdate(version, key_list.version if key_list is not None else 0, changes)

    def apply_update(self, node: NodeId, update: DirectoryUpdate, cluster_size: int) -> bool:
        """Apply a piggybacked update from `node`, and return whether the replica of its list is still out of date.

        Raises `RemoteProtocolError` if the update is malformed.
        """
        if update.has is None:
            self._peer_versions.pop(node, None)
        else:
            self._peer_versions[node] = update.has
        if not self.is_tracked(node, cluster_size):
            self._drop(node)
            return False
        key_list = self._key_lists.get(node)
        if key_list is None:
            key_list = self._key_lists[node] = _PeerKeyList()
        if (changes := update.changes) is not None:
            added, removed = codes.decode_list(changes.added), codes.decode_list(changes.removed)
            if changes.since:
                self._apply_delta(node, changes.since, update.version, added, removed)
            else:
                self._apply_snapshot(node, array("I", sorted(set(added))), update.version)
        return key_list.version != update.version

    # Updates over TCP

    def apply_response(self, node: NodeId, keys: Keys, blob: bytes | memoryview) -> None:
        """Apply a snapshot or delta fetched from `node`. Raises `RemoteProtocolError` if it is malformed."""
        if not keys.since:
            self._apply_snapshot(node, codes.unpack(keys.added, blob), keys.until)
            return
        size = codes.FINGERPRINT_BYTES
        if len(blob) != (keys.added + keys.removed) * size:
            raise RemoteProtocolError(
                f"a delta of {len(blob)} bytes does not match {keys.added} added and {keys.removed} removed keys"
            )
        added = codes.decode_list(blob[: keys.added * size])
        removed = codes.decode_list(blob[keys.added * size :])
        self._apply_delta(node, keys.since, keys.until, added, removed)

    def _apply_delta(self, node: NodeId, since: int, until: int, added: list[int], removed: list[int]) -> None:
        """Advance the key list of `node` to version `until`. Do nothing unless its version is in [`since`, `until`)."""
        boot = boot_of(until)
        if boot_of(since) != boot:
            raise RemoteProtocolError(f"the key list delta from version {since} to {until} spans two boots")
        key_list = self._key_lists.get(node)
        if key_list is None or not since <= key_list.version < until or boot_of(key_list.version) != boot:
            return
        if self._admit_or_drop(node, len(added)):
            self.entries += key_list.keys.update(added, removed)
            self._set_version(key_list, until)

    def _apply_snapshot(self, node: NodeId, snapshot: array[int], version: int) -> None:
        """Replace the key list of `node` with `snapshot`, unless the replica is already at `version` or newer."""
        key_list = self._key_lists.get(node)
        if key_list is None or (boot_of(key_list.version) == boot_of(version) and version <= key_list.version):
            return
        if self._admit_or_drop(node, len(snapshot) - len(key_list.keys)):
            self.changes += not key_list.version
            self.entries += len(snapshot) - len(key_list.keys)
            key_list.keys.replace(snapshot)
            self._set_version(key_list, version)

    def _set_version(self, key_list: _PeerKeyList, version: int) -> None:
        """Record that `key_list` has been updated to `version`."""
        is_partial = INCOMPLETE in key_list.keys or len(key_list.keys) > COMPLETE_KEYS_MAX
        self.changes += is_partial != key_list.is_partial
        key_list.version, key_list.is_partial = version, is_partial

    def _admit_or_drop(self, node: NodeId, count: int) -> bool:
        """Return whether `count` more keys fit in the directory. If they do not, stop tracking `node`."""
        if self.entries + count <= ENTRIES_MAX:
            return True
        self._over_capacity[node] = None
        self._drop(node)
        return False

    def _drop(self, node: NodeId) -> None:
        """Discard the replica of the key list of `node`, if any."""
        if (key_list := self._key_lists.pop(node, None)) is not None:
            self.entries -= len(key_list.keys)
            self.changes += 1

    # Corrections

    def record_miss(self, node: NodeId, key: bytes) -> None:
        """Remove `key` from the key list of `node` after that peer reported a miss."""
        key_list = self._key_lists.get(node)
        if key_list is not None and key_list.keys.discard(codes.fingerprint(key)):
            self.entries -= 1

    def remove_peer(self, node: NodeId) -> None:
        """Discard all state for `node`, which has died or left."""
        self._peer_versions.pop(node, None)
        if node in self._key_lists or node in self._over_capacity:
            self._drop(node)
            self._over_capacity.clear()  # Lists that did not fit before may fit now.

    def check(self) -> None:
        """Assert the internal invariants."""
        self.journal.check()
        assert self.entries == sum(len(key_list.keys) for key_list in self._key_lists.values()) <= ENTRIES_MAX
        for key_list in self._key_lists.values():
            key_list.keys.check()
