"""Exchanges knowledge between nodes: members, encoders and current versions. Pure.

News travels as rumors with the probes (`rumors.py`). Every probe and answer also carries a digest of all that its
sender knows. If two digests differ for longer than rumors take, the two nodes exchange everything. This replaces
memberlist's periodic full exchange, and costs nothing when both know the same already.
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

_LIST_HEADER_BYTES = 5  # MessagePack's for the longest list
# Each node hears a dozen times that a member is alive. It skips repeated rumors of this kind by their hash, undecoded.
HEARD_MAX = 512
# Rumors reach all of 200 nodes in 2 s: a difference that lasts longer means that one was missed.
SETTLED_S = 3.0
# Under a steady stream of writes the digest never settles, so a node also exchanges this often while digests differ.
UNSETTLED_S = 15.0


@dataclass(slots=True)
class Heard:
    """What a node has learnt from a message."""

    changed: list[Member] = field(default_factory=list)
    outdated: list[str] = field(default_factory=list)
    """Names of encoders with a new current version."""
    coming: list[str] = field(default_factory=list)
    """Names of encoders with a new coming version."""
    removed: list[tuple[bytes, int]] = field(default_factory=list)
    """Tombstones from older releases, which spread them as rumors."""
    to_call: list[Sighting] = field(default_factory=list)
    """Addresses where another node may have this node's id."""
    is_all: bool = False
    """Whether the message contained all that a member knows."""


class Gossip:
    """Makes and takes in the messages by which one node exchanges knowledge."""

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

    # -- out ----------------------------------------------------------------------------------------------------

    def digest(self) -> bytes:
        """16 bytes that differ between nodes with different knowledge."""
        seen = (
            self._membership.sum,
            self._versions.revision.changes,
            self._order.tombstones.checksum,
            self._order.horizon,
        )
        if seen != self._summed:
            first = self._membership.digest()
            if coming := self._versions.table.coming():  # not in the second half, which old nodes compare without it
                first = xxhash.xxh3_64_digest(
                    first + b"\0".join(_version_bytes(name, one) for name, one in coming.items())
                )
            self._summed, self._sum = seen, first + self._sum_of_versions(seen[2] ^ seen[3])
        return self._sum

    def _sum_of_versions(self, removed: int) -> bytes:
        self._announce_encoders()
        known = [
            encoder.digest + _settled(self._versions.registry.length(encoder))
            for encoder in self._versions.registry.known()
        ]
        current = [_version_bytes(name, now) for name, now in self._versions.table.current().items()]
        return xxhash.xxh3_64_digest(b"\0\0".join([*known, b"", *current, b"", removed.to_bytes(8, "little")]))

    def beside(self, said: Said, to: NodeId | None, news: datagrams.ListNews | None = None) -> list[bytes]:
        """The rumors to send with `said` and `news`; a suspicion against the receiver itself goes first."""
        first = self._membership.doubts(to) if to is not None else None
        if first is None and not len(self._rumors):
            return []
        room_bytes = datagrams.rumors_room(said, news)
        if first is None:
            return self._rumors.take(room_bytes, self._membership.size)
        return [first, *self._rumors.take(room_bytes - len(first), self._membership.size)]

    def state(self, beyond: messages.State | None = None) -> messages.State:
        """All that this node knows. If the members do not fit into one message, the next call continues with others.

        `beyond`: what the receiver has just sent; members that both describe alike are left out.
        """
        encoders = [self.encoder(known) for known in self._versions.registry.shared()]
        members = self._membership.described()
        if beyond is not None:
            said = {_claim(member) for member in beyond.members}
            me = self._membership.me  # always included: only a State with members counts as complete
            members = [member for member in members if member.id == me or _claim(member) not in said]
        state = messages.State(members, encoders, self.current(), self.coming())
        if len(messages.encode(state)) <= HEAD_BYTES_MAX:
            return state
        state = messages.State([], encoders, self.current(), self.coming())
        room_bytes = HEAD_BYTES_MAX - len(messages.encode(state)) - _LIST_HEADER_BYTES
        first = self._sent_until if self._sent_until < len(members) else 0
        for member in members[first:] + members[:first]:
            room_bytes -= len(messages.encode(member))
            if room_bytes < 0:
                self._sent_until = (first + len(state.members)) % len(members)
                break
            state.members.append(member)
        return state

    def current(self) -> list[messages.CurrentVersion]:
        """Only the current versions, to send at once after an invalidation."""
        return _versions(self._versions.table.current())

    def coming(self) -> list[messages.CurrentVersion]:
        """Only the coming versions."""
        return _versions(self._versions.table.coming())

    def encoder(self, known: EncoderIdentity) -> messages.Encoder:
        """An encoder in the form that nodes exchange."""
        return messages.Encoder(known.name, known.version, known.fingerprint, self._versions.registry.length(known))

    def _announce_encoders(self) -> None:
        """Start a rumor about each new encoder, and about each with new facts."""
        encoders = {known.digest: self.encoder(known) for known in self._versions.registry.shared()}
        for digest, it in encoders.items():
            # No rumor about unnamed encoders, since nodes of the first release would misunderstand it
            # (`protocol/readers.py`); newer nodes learn of them by exchange.
            if self._announced.get(digest) != it and it.name != UNNAMED:
                said = Exists(it.name, it.version, it.fingerprint, it.length)
                self._rumors.add(f"encoder {digest.hex()}", datagrams.encode_rumor(said))
        self._announced = encoders

    def announce_current(self, name: str) -> None:
        """Start a rumor about the current version of `name`."""
        now = self._versions.table.current()[name]
        self._rumors.add(f"current {name}", datagrams.encode_rumor(NowCurrent(name, now.version, now.counter, now.by)))

    # -- in -----------------------------------------------------------------------------------------------------

    def hear_encoded(self, now: float, encoded: Sequence[Buffer]) -> Heard | None:
        """Take in the rumors that came with a message; None if all of them are known already.

        RemoteProtocolError for a rumor that no correct peer sends.
        """
        if self._forgotten != self._membership.forgotten:  # old rumors about a forgotten member are news again
            self._forgotten = self._membership.forgotten
            self._heard.clear()
        hashes = [xxhash.xxh3_64_intdigest(rumor) for rumor in encoded]
        unheard = [(number, rumor) for number, rumor in zip(hashes, encoded, strict=True) if number not in self._heard]
        if not unheard:
            return None
        rumors = [datagrams.decode_rumor(rumor) for _, rumor in unheard]
        heard = self.hear(now, rumors)
        for (number, _), rumor in zip(unheard, rumors, strict=True):
            # Hearing again that a known member is alive changes nothing.
            if isinstance(rumor, Alive) and self._membership.get(rumor.id) is not None:
                self._heard[number] = None
        while len(self._heard) > HEARD_MAX:
            del self._heard[next(iter(self._heard))]
        return heard

    def hear(self, now: float, rumors: Sequence[Rumor]) -> Heard:
        """Take in decoded rumors; RemoteProtocolError for one that no correct peer sends."""
        heard = Heard()
        for rumor in rumors:
            match rumor:
                case Alive():
                    heard.changed += self._membership.heard_alive(now, rumor)
                    if rumor.id == self._membership.me and rumor.boot != self._membership.boot and rumor.peer_host:
                        address = (rumor.peer_host, rumor.peer_port)
                        heard.to_call.append(Sighting(rumor.id, rumor.boot, rumor.name, address))
                case Suspected():
                    heard.changed += self._membership.heard_suspected(now, rumor)
                case Gone():
                    heard.changed += self._membership.heard_gone(now, rumor)
                case Exists():
                    self._learn(rumor)
                case NowCurrent():
                    self._hear_current(rumor.encoder, Current(rumor.counter, rumor.version, rumor.by), heard)
                case Removed():
                    heard.removed.append((rumor.name, rumor.stamp))
        return heard

    def merge(self, now: float, state: messages.State) -> Heard:
        """Take in all that a peer knows; RemoteProtocolError for a state that no correct peer sends."""
        too_many = (
            len(state.members) > messages.MEMBERS_MAX
            or len(state.encoders) > messages.ENCODERS_MAX
            or max(len(state.current), len(state.coming)) > messages.ENCODERS_MAX
        )
        if too_many:
            raise RemoteProtocolError(
                f"state of {len(state.members)} members, {len(state.encoders)} encoders and {len(state.current)} "
                f"current versions, at most {messages.MEMBERS_MAX}, {messages.ENCODERS_MAX}, {messages.ENCODERS_MAX}"
            )
        heard = Heard(is_all=bool(state.members))
        for encoder in state.encoders:
            self._learn(encoder)
        for said in state.current:
            self._hear_current(said.encoder, Current(said.counter, said.version, said.by), heard)
        for said in state.coming:
            self._hear_coming(said.encoder, Current(said.counter, said.version, said.by), heard)
        heard.changed += self._membership.heard_all(now, state.members)
        return heard

    def _learn(self, said: messages.Encoder | Exists) -> None:
        try:
            self._versions.registry.hear(EncoderIdentity(said.name, said.version, said.fingerprint), said.length)
        except InvalidValue as error:
            raise RemoteProtocolError(f"state: {error}") from None

    def _hear_current(self, name: str, current: Current, heard: Heard) -> None:
        try:
            is_news = self._versions.table.hear_current(name, current)
        except InvalidValue as error:
            raise RemoteProtocolError(f"state: {error}") from None
        if is_news:
            heard.outdated.append(name)
            self.announce_current(name)

    def _hear_coming(self, name: str, coming: Current, heard: Heard) -> None:
        try:
            if self._versions.table.hear_coming(name, coming):
                heard.coming.append(name)
        except InvalidValue as error:
            raise RemoteProtocolError(f"state: {error}") from None

    # -- when to exchange everything ----------------------------------------------------------------------------

    def is_worth_an_exchange(self, now: float, node: NodeId, theirs: bytes) -> bool:
        """Whether to exchange everything with `node`: rumors have not ended the difference, and no exchange has yet."""
        mine = self.digest()
        if mine != self._digest:
            self._digest, self._changed_at = mine, now
        is_busy = self._order.recorded > 0 and now - self._exchanged_at >= UNSETTLED_S
        if self._exchanged.get(node) == (mine, theirs) or not (is_busy or now - self._changed_at >= SETTLED_S):
            return False
        self._exchanged_at = now
        return True

    def may_differ_in_writes(self, theirs: bytes) -> bool:
        """Return whether the half of a peer's digest that covers tombstones differs from this node's."""
        return theirs != b"" and theirs[8:] != self.digest()[8:]

    def exchanged(self, node: NodeId, theirs: bytes) -> None:
        """Note the exchange with `node`, so that a difference that remains does not cause another."""
        self._exchanged.pop(node, None)
        self._exchanged[node] = (self.digest(), theirs)
        while len(self._exchanged) > MEMBERS_MAX:
            del self._exchanged[next(iter(self._exchanged))]


def _claim(member: messages.Member) -> tuple[str, str, int, int]:
    """The facts to compare about a member; its addresses follow from its boot."""
    return member.id, member.boot, member.incarnation, member.state


def _version_bytes(name: str, version: Current) -> bytes:
    return f"{name}\0{version.version}\0{version.counter}".encode()


def _versions(versions: Mapping[str, Current]) -> list[messages.CurrentVersion]:
    return [messages.CurrentVersion(name, one.version, one.counter, one.by) for name, one in versions.items()]


def _settled(length: messages.Length) -> bytes:
    """A length for the digest; empty for an encoder that a node runs, since its length follows from its identity."""
    return b"" if not length.dim or length.weight == RUN_WEIGHT else repr(msgspec.structs.astuple(length)).encode()
