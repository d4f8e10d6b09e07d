"""Builds and merges the gossiped cluster state: members, encoders and current versions. This module does no I/O.

Updates spread as rumors piggybacked on probes (`rumor_queue.py`). Every probe and ack also carries a digest of the
sender's state. If two digests still differ after rumors have had time to spread, the nodes exchange their full state
(push/pull). Unlike memberlist's periodic push/pull, this costs nothing while the nodes agree.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import msgspec
import xxhash

from ...common.discovery.sightings import Sighting
from ...protocol import datagrams, messages
from ...protocol.datagrams import Alive, Exists, Gone, NowCurrent, Removed, Rumor, Said, Suspected
from ...protocol.errors import InvalidValue, RemoteProtocolError
from ...protocol.frames import HEAD_BYTES_MAX
from ...protocol.keys import UNNAMED, EncoderIdentity
from ..validity.lengths import RUN_WEIGHT
from ..validity.version_table import Current
from .membership import MEMBERS_MAX

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from ...protocol.frames import Buffer
    from ..validity.versions import Versions
    from ..validity.write_order import WriteOrder
    from .membership import Member, Membership
    from .ring import NodeId
    from .rumors import Rumors

_LIST_HEADER_BYTES = 5  # The largest MessagePack array header.
# A node receives each `Alive` rumor about a dozen times. Duplicates are recognized by hash and skipped without
# decoding.
HEARD_MAX = 512
# A rumor reaches all of 200 nodes in 2 s, so a longer-lasting difference means that one was missed.
SETTLED_S = 3.0
# Under continuous writes the digest never settles, so push/pull also runs at this interval while digests differ.
UNSETTLED_S = 15.0


@dataclass(slots=True)
class Heard:
    """The changes that resulted from merging a gossip message."""

    changed: list[Member] = field(default_factory=list)
    outdated: list[str] = field(default_factory=list)
    """Names of encoders with a new current version."""
    coming: list[str] = field(default_factory=list)
    """Names of encoders with a new pending version."""
    removed: list[tuple[bytes, int]] = field(default_factory=list)
    """Tombstones from older releases, which spread them as rumors."""
    to_call: list[Sighting] = field(default_factory=list)
    """Addresses at which another node may be using this node's ID."""
    is_all: bool = False
    """Whether the message contained the sender's full state."""


class Gossip:
    """Builds outgoing gossip, merges incoming gossip and decides when a push/pull is needed."""

    def __init__(self, membership: Membership, versions: Versions, order: WriteOrder, rumors: Rumors) -> None:
        self._membership = membership
        self._versions = versions
        self._order = order
        self._rumors = rumors
        self._announced: dict[bytes, messages.Encoder] = {}
        self._sent_until = 0
        self._summed: tuple[int, int, int, int] | None = None
        self._sum = b""
        self._digest = b""
        self._changed_at = 0.0
        self._exchanged_at = 0.0
        self._exchanged: dict[NodeId, tuple[bytes, bytes]] = {}
        self._heard: dict[int, None] = {}
        self._forgotten = 0

    # Outgoing gossip

    def digest(self) -> bytes:
        """Return a 16-byte digest of the cluster state, which is equal on nodes that agree."""
        inputs = (
            self._membership.sum,
            self._versions.revision.changes,
            self._order.tombstones.checksum,
            self._order.horizon,
        )
        if inputs != self._summed:
            first_half = self._membership.digest()
            # Pending versions go in the first half, because older releases compute the second half without them.
            if pending := self._versions.table.coming():
                first_half = xxhash.xxh3_64_digest(
                    first_half + b"\0".join(_version_bytes(name, version) for name, version in pending.items())
                )
            self._summed, self._sum = inputs, first_half + self._sum_of_versions(inputs[2] ^ inputs[3])
        return self._sum

    def _sum_of_versions(self, removed: int) -> bytes:
        """Return the digest's second half, which covers encoders, current versions and tombstones.

        This also queues rumors for any encoders that have changed.
        """
        self._announce_encoders()
        known = [
            encoder.digest + _settled(self._versions.registry.length(encoder))
            for encoder in self._versions.registry.known()
        ]
        current = [_version_bytes(name, version) for name, version in self._versions.table.current().items()]
        return xxhash.xxh3_64_digest(b"\0\0".join([*known, b"", *current, b"", removed.to_bytes(8, "little")]))

    def beside(self, said: Said, to: NodeId | None, news: datagrams.ListNews | None = None) -> list[bytes]:
        """Take the queued rumors that fit in a datagram alongside `message` and `update`.

        If the recipient `to` is suspected or dead, that rumor comes first so that it can be refuted.
        """
        accusation = self._membership.doubts(to) if to is not None else None
        if accusation is None and not len(self._rumors):
            return []
        free_bytes = datagrams.rumors_room(said, news)
        if accusation is None:
            return self._rumors.take(free_bytes, self._membership.size)
        return [accusation, *self._rumors.take(free_bytes - len(accusation), self._membership.size)]

    def state(self, beyond: messages.State | None = None) -> messages.State:
        """Return this node's full state for a push/pull, omitting members that are identical in `remote_state`.

        If the members do not fit in one message, successive calls rotate through them.
        """
        encoders = [self.encoder(known) for known in self._versions.registry.shared()]
        members = self._membership.described()
        if beyond is not None:
            remote_keys = {_claim(member) for member in beyond.members}
            me = self._membership.me  # Always included, because only a `State` with members counts as a full state.
            members = [member for member in members if member.id == me or _claim(member) not in remote_keys]
        state = messages.State(members, encoders, self.current(), self.coming())
        if len(messages.encode(state)) <= HEAD_BYTES_MAX:
            return state
        state = messages.State([], encoders, self.current(), self.coming())
        free_bytes = HEAD_BYTES_MAX - len(messages.encode(state)) - _LIST_HEADER_BYTES
        first = self._sent_until if self._sent_until < len(members) else 0
        for member in members[first:] + members[:first]:
            free_bytes -= len(messages.encode(member))
            if free_bytes < 0:
                self._sent_until = (first + len(state.members)) % len(members)
                break
            state.members.append(member)
        return state

    def current(self) -> list[messages.CurrentVersion]:
        """Return the current encoder versions in wire format, for example to broadcast after an invalidation."""
        return _versions(self._versions.table.current())

    def coming(self) -> list[messages.CurrentVersion]:
        """Return the pending encoder versions in wire format."""
        return _versions(self._versions.table.coming())

    def encoder(self, known: EncoderIdentity) -> messages.Encoder:
        """Return the wire representation of an encoder, including its feature dimension."""
        return messages.Encoder(known.name, known.version, known.fingerprint, self._versions.registry.length(known))

    def _announce_encoders(self) -> None:
        """Queue a rumor for each encoder that is new or has changed."""
        encoders = {known.digest: self.encoder(known) for known in self._versions.registry.shared()}
        for digest, encoder in encoders.items():
            # Nodes of the first release would misinterpret a rumor about an unnamed encoder. Newer nodes learn about
            # those encoders through push/pull.
            if self._announced.get(digest) != encoder and encoder.name != UNNAMED:
                rumor = Exists(encoder.name, encoder.version, encoder.fingerprint, encoder.length)
                self._rumors.add(f"encoder {digest.hex()}", datagrams.encode_rumor(rumor))
        self._announced = encoders

    def announce_current(self, name: str) -> None:
        """Queue a rumor with the current version of the encoder `name`."""
        current = self._versions.table.current()[name]
        self._rumors.add(
            f"current {name}", datagrams.encode_rumor(NowCurrent(name, current.version, current.counter, current.by))
        )

    # Incoming gossip

    def hear_encoded(self, now: float, encoded: Sequence[Buffer]) -> Heard | None:
        """Decode and merge piggybacked rumors. Return the changes, or None if all rumors are duplicates.

        Raises `RemoteProtocolError` if a rumor is invalid.
        """
        if self._forgotten != self._membership.forgotten:  # Old rumors about a reaped member are no longer duplicates.
            self._forgotten = self._membership.forgotten
            self._heard.clear()
        hashes = [xxhash.xxh3_64_intdigest(rumor) for rumor in encoded]
        unseen = [(hashed, rumor) for hashed, rumor in zip(hashes, encoded, strict=True) if hashed not in self._heard]
        if not unseen:
            return None
        rumors = [datagrams.decode_rumor(rumor) for _, rumor in unseen]
        result = self.hear(now, rumors)
        for (hashed, _), rumor in zip(unseen, rumors, strict=True):
            # A repeated `Alive` rumor about a known member has no effect.
            if isinstance(rumor, Alive) and self._membership.get(rumor.id) is not None:
                self._heard[hashed] = None
        while len(self._heard) > HEARD_MAX:
            del self._heard[next(iter(self._heard))]
        return result

    def hear(self, now: float, rumors: Sequence[Rumor]) -> Heard:
        """Merge decoded rumors and return the changes. Raises `RemoteProtocolError` if a rumor is invalid."""
        result = Heard()
        for rumor in rumors:
            match rumor:
                case Alive():
                    result.changed += self._membership.heard_alive(now, rumor)
                    if rumor.id == self._membership.me and rumor.boot != self._membership.boot and rumor.peer_host:
                        address = (rumor.peer_host, rumor.peer_port)
                        result.to_call.append(Sighting(rumor.id, rumor.boot, rumor.name, address))
                case Suspected():
                    result.changed += self._membership.heard_suspected(now, rumor)
                case Gone():
                    result.changed += self._membership.heard_gone(now, rumor)
                case Exists():
                    self._learn(rumor)
                case NowCurrent():
                    self._hear_current(rumor.encoder, Current(rumor.counter, rumor.version, rumor.by), result)
                case Removed():
                    result.removed.append((rumor.name, rumor.stamp))
        return result

    def merge(self, now: float, state: messages.State) -> Heard:
        """Merge a peer's state and return the changes. Raises `RemoteProtocolError` if it is invalid or too large."""
        too_many = (
            len(state.members) > messages.MEMBERS_MAX
            or len(state.encoders) > messages.ENCODERS_MAX
            or max(len(state.current), len(state.coming)) > messages.ENCODERS_MAX
        )
        if too_many:
            raise RemoteProtocolError(
                f"state of {len(state.members)} members, {len(state.encoders)} encoders and {len(state.current)} "
                f"current versions exceeds the limits of {messages.MEMBERS_MAX}, {messages.ENCODERS_MAX} and "
                f"{messages.ENCODERS_MAX}"
            )
        result = Heard(is_all=bool(state.members))
        for encoder in state.encoders:
            self._learn(encoder)
        for entry in state.current:
            self._hear_current(entry.encoder, Current(entry.counter, entry.version, entry.by), result)
        for entry in state.coming:
            self._hear_coming(entry.encoder, Current(entry.counter, entry.version, entry.by), result)
        result.changed += self._membership.heard_all(now, state.members)
        return result

    def _learn(self, said: messages.Encoder | Exists) -> None:
        """Register an encoder that a peer reported. Raises `RemoteProtocolError` if it is invalid."""
        try:
            self._versions.registry.hear(EncoderIdentity(said.name, said.version, said.fingerprint), said.length)
        except InvalidValue as error:
            raise RemoteProtocolError(f"state: {error}") from None

    def _hear_current(self, name: str, current: Current, heard: Heard) -> None:
        """Merge a peer's current version of the encoder `name`. If it is newer, add it to `result` and gossip it."""
        try:
            is_newer = self._versions.table.hear_current(name, current)
        except InvalidValue as error:
            raise RemoteProtocolError(f"state: {error}") from None
        if is_newer:
            heard.outdated.append(name)
            self.announce_current(name)

    def _hear_coming(self, name: str, coming: Current, heard: Heard) -> None:
        """Merge a peer's pending version of the encoder `name`. If it is newer, add it to `result`."""
        try:
            if self._versions.table.hear_coming(name, coming):
                heard.coming.append(name)
        except InvalidValue as error:
            raise RemoteProtocolError(f"state: {error}") from None

    # Push/pull scheduling

    def is_worth_an_exchange(self, now: float, node: NodeId, theirs: bytes) -> bool:
        """Return whether to start a push/pull with `node`, whose digest differs, and record the time if so.

        A push/pull is due once rumors have had time to spread, unless one already ran for the same pair of digests.
        """
        local_digest = self.digest()
        if local_digest != self._digest:
            self._digest, self._changed_at = local_digest, now
        is_busy = self._order.recorded > 0 and now - self._exchanged_at >= UNSETTLED_S
        if self._exchanged.get(node) == (local_digest, theirs) or not (is_busy or now - self._changed_at >= SETTLED_S):
            return False
        self._exchanged_at = now
        return True

    def may_differ_in_writes(self, theirs: bytes) -> bool:
        """Return whether the half of a peer's digest that covers tombstones differs from this node's."""
        return theirs != b"" and theirs[8:] != self.digest()[8:]

    def exchanged(self, node: NodeId, theirs: bytes) -> None:
        """Record a completed push/pull with `node`, so that a remaining difference does not trigger another."""
        self._exchanged.pop(node, None)
        self._exchanged[node] = (self.digest(), theirs)
        while len(self._exchanged) > MEMBERS_MAX:
            del self._exchanged[next(iter(self._exchanged))]


def _claim(member: messages.Member) -> tuple[str, str, int, int]:
    """Return the fields that identify a member's state. Its addresses are implied by its boot ID."""
    return member.id, member.boot, member.incarnation, member.state


def _version_bytes(name: str, version: Current) -> bytes:
    """Serialize an encoder version as input to the state digest."""
    return f"{name}\0{version.version}\0{version.counter}".encode()


def _versions(versions: Mapping[str, Current]) -> list[messages.CurrentVersion]:
    return [messages.CurrentVersion(name, entry.version, entry.counter, entry.by) for name, entry in versions.items()]


def _settled(length: messages.Length) -> bytes:
    """Serialize a feature dimension as input to the state digest.

    Returns empty bytes if it is unknown, or if a node runs the encoder, whose identity then implies the dimension.
    """
    return b"" if not length.dim or length.weight == RUN_WEIGHT else repr(msgspec.structs.astuple(length)).encode()
