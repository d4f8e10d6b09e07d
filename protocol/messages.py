"""All messages that one node can send another. Payloads follow a message raw, as its blob.

A dialer asks, the node it dialled answers. Each message's `kind` travels in its frame's header, so the decoder never
guesses. Structs are arrays in MessagePack: a field may be added at the end, with a default.
"""

from __future__ import annotations

from typing import Annotated, Any, ClassVar, Final

import msgspec
from msgspec import Meta

from .coding import PACE_MAX
from .errors import RemoteProtocolError

PROTOCOL_VERSION: Final = 1

KEYS_MAX = 512  # in one BatchGet, Has or Forget: 66 bytes each, and all of a message but its blob has at most 65535
MEMBERS_MAX = 1024
NOT_HERE, DID_NOT_FIT = -1, -2  # in the place of a size
ENCODERS_MAX = 64
INCARNATION_MAX = 2**53
# Hello.abilities. ZSTD: the node reads coded frames (`coding.py`). CUT: a peer may break off an answer that the node
# cancelled. DELTA: the node can answer with the difference from a payload that the asker has (`delta.py`). PAYLOAD_2:
# the node reads payloads of format version 2, and larger ones than those of version 1 (`payload.py`). IMAGES: the node
# knows the messages about images that one member encodes for another. LOOKS: the node answers programs (Look,
# LookMany). ACTIVITY: the node says what it has done (GetActivity). ALIKE: it finds similar pictures (FindAlike).
# ORDERED: the node orders puts as well as deletes (Apply, GetTombstones, Put.previous).
ZSTD: Final = 1
CUT: Final = 2
DELTA: Final = 4
PAYLOAD_2: Final = 8
IMAGES: Final = 16
LOOKS: Final = 32
ACTIVITY: Final = 64
ALIKE: Final = 128
ORDERED: Final = 256

# Names and addresses of nodes end up in tables, logs and calls to connect, so they are checked when they arrive.
Id = Annotated[str, Meta(min_length=1, max_length=64, pattern=r"\A[!-~]*\Z")]
Name = Annotated[str, Meta(max_length=255)]
Host = Annotated[str, Meta(max_length=255, pattern=r"\A[!-~]*\Z")]
Port = Annotated[int, Meta(ge=0, le=65535)]
Stamp = Annotated[int, Meta(ge=0, le=2**53)]
Age = Annotated[int, Meta(ge=0, le=2**31)]
# How long the asker can still use an answer, from when the request arrives; 0: unknown.
MS_MAX = 2**31 - 1
LeftMs = Annotated[int, Meta(ge=0, le=MS_MAX)]


class Message(msgspec.Struct, frozen=True, array_like=True):
    """Any message."""

    kind: ClassVar[int]
    is_coded: ClassVar[bool] = False
    """Whether its blob is already coded, so that frames do not code it again."""


# -- encoders --------------------------------------------------------------------------------------------------

# In Held.flags, for an encoder that Has names.
HOLDS: Final = 1
RUNS: Final = 2


class Length(msgspec.Struct, frozen=True, array_like=True, order=True):
    """Numbers in a token of an encoder's features, if known. The greater wins (`node/validity/lengths.py`)."""

    ends: Annotated[int, Meta(ge=0, le=2**53)] = 0
    weight: Annotated[int, Meta(ge=0, le=63)] = 0
    dim: Annotated[int, Meta(ge=0, le=65_536)] = 0


class Encoder(msgspec.Struct, frozen=True, array_like=True):
    """An encoder identity: `keys.EncoderIdentity` on the wire; and the length of its features."""

    name: str
    version: str
    fingerprint: bytes
    length: Length = Length()


# -- the handshake: each side sends it once, before all else ---------------------------------------------------


class Hello(Message, frozen=True, array_like=True):
    """The sender introduces itself. An empty host means: the address that this connection comes from or goes to."""

    kind = 1

    protocol: int
    cluster: Name
    id: Id
    boot: Id
    name: Name
    peer_host: Host
    peer_port: Port
    http_host: Host
    http_port: Port
    capacity_bytes: Annotated[int, Meta(ge=0)]
    abilities: Annotated[int, Meta(ge=0)] = 0
    """What the sender can do beyond the first protocol, such as ZSTD and CUT. Ignore unknown bits."""
    own_host: Host = ""
    """With an empty `peer_host`: where else the sender may be, if the connection comes from a gateway before it."""
    your_host: Host = ""
    """From the dialer: where it has reached the other side, which cannot see that behind a published port."""
    your_port: Port = 0


class Refused(Message, frozen=True, array_like=True):
    """Why the connection ends now (at the handshake), or why a request was not done (instead of its answer)."""

    kind = 2

    reason: str


class Cancel(Message, frozen=True, array_like=True):
    """The dialer no longer wants the answer to the request on this stream."""

    kind = 3


class Pace(Message, frozen=True, array_like=True):
    """Your bytes arrive at this pace: code them if that is slow. Either side may send it to one that can code."""

    kind = 4

    bytes_per_s: Annotated[int, Meta(ge=1, le=PACE_MAX)]


# -- features --------------------------------------------------------------------------------------------------


class Begun(msgspec.Struct, frozen=True, array_like=True):
    """The part of a payload that the asker has already: its first `size` bytes, the first 16 of which are `same`."""

    size: Annotated[int, Meta(ge=1, lt=2**32)]
    same: Annotated[bytes, Meta(min_length=16, max_length=16)]


class Like(msgspec.Struct, frozen=True, array_like=True):
    """A payload that the asker has and that may be similar: its packed key, and its first 16 bytes."""

    key: Annotated[bytes, Meta(min_length=64, max_length=64)]
    same: Annotated[bytes, Meta(min_length=16, max_length=16)]


class Get(Message, frozen=True, array_like=True):
    """The payload of a packed key. Answer: Found with the payload as its blob, or Missing.

    To a node with the ability DELTA, the asker may name a similar payload in `like`; it may answer with a Difference.
    """

    kind = 10

    key: bytes
    left_ms: LeftMs = 0
    begun: Begun | None = None
    like: Like | None = None


class Found(Message, frozen=True, array_like=True):
    """The payload from byte `start` on: 0, or where the asker's part ends."""

    kind = 11

    start: Annotated[int, Meta(ge=0, lt=2**32)] = 0


class Missing(Message, frozen=True, array_like=True):
    """The node does not have it."""

    kind = 12


class BatchGet(Message, frozen=True, array_like=True):
    """Many payloads. Answer: Batch."""

    kind = 13

    keys: list[bytes]
    left_ms: LeftMs = 0


class Batch(Message, frozen=True, array_like=True):
    """A size for each requested key, and the payloads after one another as the blob.

    NOT_HERE for a key that the node does not hold; DID_NOT_FIT for one that the asker should request again.
    """

    kind = 14

    sizes: list[int]


class Has(Message, frozen=True, array_like=True):
    """Which of these keys do you hold, and which of these encoders (32 bytes) do you use? Answer: Held."""

    kind = 15

    keys: list[bytes]
    left_ms: LeftMs = 0
    encoders: list[bytes] = []


class Held(Message, frozen=True, array_like=True):
    """One byte for each requested key: 1 held, 0 not. Then one per encoder: HOLDS features of it, RUNS it, both, or 0.

    Old nodes send nothing about encoders.
    """

    kind = 16

    flags: bytes


class Put(Message, frozen=True, array_like=True):
    """Store the payload that follows, whose encode began `age_ms` ago. Answer: Done(1), or Done(0) if it was refused.

    With `previous`, the message also acts as an Apply for the payload's key and stamp, and the answer is Applied.
    """

    kind = 17

    age_ms: int
    previous: Stamp | None = None


class Forget(Message, frozen=True, array_like=True):
    """Drop keys (64 bytes), images (32 bytes), and all features of encoders (32 bytes). Answer: Done, how many went."""

    kind = 18

    names: list[bytes]
    encoders: list[bytes] = []


class Done(Message, frozen=True, array_like=True):
    """The request is done, with the number of entries."""

    kind = 19

    count: int


class Remove(Message, frozen=True, array_like=True):
    """A delete of keys (64 bytes) and images (32 bytes), to or from a node without ORDERED. Answer: Applied."""

    kind = 20

    names: list[bytes]
    stamp: Annotated[int, Meta(ge=1, le=2**53)]
    by: Name = ""


class Applied(Message, frozen=True, array_like=True):
    """The number of entries dropped (for a Put: stored), and the highest stamp that the node knows for the names."""

    kind = 21

    count: int
    stamp: Stamp


# -- leases: a key's owner picks the node that encodes it ------------------------------------------------------


class Claim(Message, frozen=True, array_like=True):
    """Get of a key that the sender would otherwise encode in `encode_ms`. Answer: Found, Granted or Leased."""

    kind = 22

    key: bytes
    encode_ms: LeftMs
    left_ms: LeftMs = 0
    begun: Begun | None = None
    like: Like | None = None


class Granted(Message, frozen=True, array_like=True):
    """Encode it: the owner picks no other node for `lease_ms`. A Put of it ends the lease, and so does Release."""

    kind = 23

    lease_ms: LeftMs


class Leased(Message, frozen=True, array_like=True):
    """Another node encodes it, and should be done in `expected_ms`."""

    kind = 24

    expected_ms: LeftMs


class Await(Message, frozen=True, array_like=True):
    """Wait for the payload of a leased key. Answer: Found, or Missing when no node encodes it any more."""

    kind = 25

    key: bytes
    left_ms: LeftMs


class Release(Message, frozen=True, array_like=True):
    """The sender does not encode the key after all. Answer: Done(1), or Done(0) if it had no lease."""

    kind = 26

    key: bytes


class Difference(Message, frozen=True, array_like=True):
    """Like Found, but the blob is the difference from the similar payload that the asker has (`delta.py`)."""

    kind = 27
    is_coded = True


# -- the cluster -----------------------------------------------------------------------------------------------


class Ping(Message, frozen=True, array_like=True):
    """Are you alive? Answer: Ack. `digest` sums up what the sender knows (see State)."""

    kind = 30

    digest: bytes
    used_bytes: int


class Ack(Message, frozen=True, array_like=True):
    """Yes. If the digests differ, the receiver asks for the State."""

    kind = 31

    digest: bytes
    used_bytes: int


class Member(msgspec.Struct, frozen=True, array_like=True):
    """A member, and its state as the sender sees it (`node/members/membership.py`), at an incarnation."""

    id: Id
    boot: Id
    name: Name
    peer_host: Host
    peer_port: Port
    http_host: Host = ""
    http_port: Port = 0
    capacity_bytes: Annotated[int, Meta(ge=0)] = 0
    incarnation: Annotated[int, Meta(ge=0, le=INCARNATION_MAX)] = 0
    state: Annotated[int, Meta(ge=0, le=3)] = 0


class CurrentVersion(msgspec.Struct, frozen=True, array_like=True):
    """The last invalidation of an encoder's older versions; `by` says who asked for it, for the log."""

    encoder: str
    version: str
    counter: int
    by: Name = ""


class GetState(Message, frozen=True, array_like=True):
    """What do you know? Answer: State."""

    kind = 32


class State(Message, frozen=True, array_like=True):
    """Members, encoders and current versions that the sender knows. Nodes also send it unasked (answer: Done).

    `coming`: versions that become current when a node runs them. Old nodes neither send nor read it.
    """

    kind = 33

    members: list[Member]
    encoders: list[Encoder]
    current: list[CurrentVersion]
    coming: list[CurrentVersion] = []


class Leave(Message, frozen=True, array_like=True):
    """The sender leaves on purpose: take it out of the ring at once. Answer: Done."""

    kind = 34


class RemovedSums(Message, frozen=True, array_like=True):
    """8 bytes for each part of the sender's removals. Answer: RemovedSums of the other side."""

    kind = 35

    sums: Annotated[bytes, Meta(min_length=512, max_length=512)]
    forgotten: Stamp | None = None
    """The highest stamp of a removal that was dropped for its age, 0 for none. Old nodes do not send it."""


class RemovedPart(Message, frozen=True, array_like=True):
    """At most 512 removals of one part: names, stamps, ages in seconds. Answer: RemovedPart of the other side."""

    kind = 36

    part: Annotated[int, Meta(ge=0, le=63)]
    names: list[bytes]
    stamps: list[Stamp]
    ages: list[Age]


# -- ordered writes: only to nodes with the ability ORDERED -----------------------------------------------------

WRITERS_MAX = 1024
TIME_S_MAX = 2**32 - 1
Vector = Annotated[list[Stamp], Meta(min_length=1, max_length=1 + WRITERS_MAX)]
Cursor = Annotated[int, Meta(ge=0, lt=4096)]
UnixTime = Annotated[float, Meta(ge=0, le=TIME_S_MAX)]


class Apply(Message, frozen=True, array_like=True):
    """Record a write's tombstones and drop older values (`node/validity/write_order.py`). Answer: Applied."""

    kind = 37

    names: list[bytes]
    stamp: Annotated[int, Meta(ge=1, le=2**53)]
    previous: Stamp
    deleted_by: Name | None = None


class Progress(msgspec.Struct, frozen=True, array_like=True):
    """Version vectors, each a floor followed by one stamp per writer (`node/validity/stamps.py`)."""

    applied: Vector
    latest: Vector
    discarded: Vector
    uploaded: Vector


class ClusterTime(msgspec.Struct, frozen=True, array_like=True):
    """The clock by which entries expire. Entries created before `valid_from_s` have an unknown age."""

    now_s: UnixTime
    valid_from_s: UnixTime


class WriteSummary(msgspec.Struct, frozen=True, array_like=True):
    """The sender's progress, the checksum of its tombstones unless it is discarding some, and its clock."""

    progress: Progress
    checksum: int | None
    time: ClusterTime | None
    writer: int | None
    """The sender's writer ID, once it has coordinated a write."""


class GetTombstones(Message, frozen=True, array_like=True):
    """Request a page of the tombstones that `summary` does not cover, or of all tombstones. Answer: Tombstones."""

    kind = 38

    summary: WriteSummary
    cursor: Cursor
    wants_all: bool


class Tombstones(Message, frozen=True, array_like=True):
    """One page. The blob is a MessagePack array of [name, stamp], and `cursor` is 0 on the last page."""

    kind = 39

    summary: WriteSummary
    cursor: Cursor


# -- the directory: which node holds which keys ----------------------------------------------------------------

# Fingerprints of one node, at most: 0.5 MB in one answer. At 151 KB each that is 40 GB of features.
HOLDINGS_MAX = 262_144
CHANGES_MAX = 65_536  # in one answer
CHANGES_BYTES_MAX = 640  # of added and removed fingerprints in one datagram, so that rumors have room beside them

# The state of a node's own list: 24 bits that name the boot, and 40 that count its changes.
ListVersion = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class GetKeys(Message, frozen=True, array_like=True):
    """Which keys do you hold? The asker has the list at version `has`; 0: none. Answer: Keys."""

    kind = 40

    has: ListVersion


class Keys(Message, frozen=True, array_like=True):
    """The fingerprints of a node's keys at version `until`; the blob has `added` new and `removed` old ones.

    If `since` is 0, the blob is the code of all (`protocol/fingerprints.pack`). Otherwise it lists those added since
    that version, and then those removed, 4 bytes each.
    """

    kind = 41

    since: ListVersion
    until: ListVersion
    added: Annotated[int, Meta(ge=0, le=HOLDINGS_MAX)]
    removed: Annotated[int, Meta(ge=0, le=CHANGES_MAX)]


# -- images that one member encodes for another: only to nodes with the ability IMAGES --------------------------


class HowSoon(Message, frozen=True, array_like=True):
    """How soon would you encode an image with this encoder? Answer: Soon, or Missing if you do not run it."""

    kind = 50

    encoder: Annotated[bytes, Meta(min_length=32, max_length=32)]


class Soon(Message, frozen=True, array_like=True):
    """The encoder would begin in `wait_ms`, and then take `encode_ms`; 0: not known yet.

    An image may have `room_bytes` now; 0: the node has enough images of other members.
    """

    kind = 51

    wait_ms: LeftMs
    encode_ms: LeftMs
    room_bytes: Annotated[int, Meta(ge=0)]


class Encode(Message, frozen=True, array_like=True):
    """Encode the image that follows, and keep its features as `key`. Answer: Encoded or NotEncoded.

    `digest` is the image's SHA-256. The one in `key` is another if the image is in a namespace (`namespaces.py`).
    """

    kind = 52

    key: Annotated[bytes, Meta(min_length=64, max_length=64)]
    digest: Annotated[bytes, Meta(min_length=32, max_length=32)]
    left_ms: LeftMs
    min_fidelity: Annotated[float, Meta(ge=-1, le=1)] = -1.0
    is_leased: bool = False
    """The sender has the lease to make `key`, and leaves it to the receiver."""


class Encoded(Message, frozen=True, array_like=True):
    """The payload follows. `node` held it, or has made it now if `is_new`."""

    kind = 53

    node: Name
    is_new: bool


class NotEncoded(Message, frozen=True, array_like=True):
    """Why there are no features (`refusals.py`), and when it is of use to ask again; 0: never, with this image."""

    kind = 54

    why: Annotated[int, Meta(ge=0, le=255)]
    reason: str
    retry_ms: LeftMs = 0


# -- programs: clients ask by an encoder's name; only nodes with the ability LOOKS know these messages ------------

# A name or version from a program's user; the node checks the limits in `keys.py`.
Named = Annotated[str, Meta(max_length=255)]


class Look(Message, frozen=True, array_like=True):
    """The features of the image `digest`, if the node has them in memory. Answer: Found, or Missing.

    `encoder` and `version` are empty if the program's user named none. After Missing the program asks over HTTP: the
    features may be on disk, at a peer or in the cloud.
    """

    kind = 60

    digest: Annotated[bytes, Meta(min_length=32, max_length=32)]
    encoder: Named = ""
    version: Named = ""
    min_fidelity: Annotated[float, Meta(ge=-1, le=1)] = -1.0


class LookMany(Message, frozen=True, array_like=True):
    """Like Look, for many images. Answer: Batch."""

    kind = 61

    digests: list[Annotated[bytes, Meta(min_length=32, max_length=32)]]
    encoder: Named = ""
    version: Named = ""


# -- what members have done, for the dashboard: only to nodes with the ability ACTIVITY ---------------------------

Count = Annotated[int, Meta(ge=0)]


class GetActivity(Message, frozen=True, array_like=True):
    """What have you done since your start? Answer: Activity."""

    kind = 70


class Activity(Message, frozen=True, array_like=True):
    """Counters since the sender's start, as in its GET /v1/stats."""

    kind = 71

    encoder: Annotated[str, Meta(max_length=512)]
    """NAME@VERSION of its encoder; empty if it runs none."""
    requests: Count
    hits: Count
    misses: Count
    encodes: Count
    bytes_in: Count
    bytes_out: Count
    encode_ms: Count
    """What an image takes to encode there; 0: not known yet."""


# -- pictures like another one: only to nodes with the ability ALIKE ------------------------------------------------

ALIKE_MAX: Final = 1000


class FindAlike(Message, frozen=True, array_like=True):
    """Which of your images are most like that of `key`? The blob is the mean of its tokens, float32. Answer: Alike."""

    kind = 80

    key: Annotated[bytes, Meta(min_length=64, max_length=64)]
    count: Annotated[int, Meta(ge=1, le=ALIKE_MAX)]
    left_ms: LeftMs


class Alike(Message, frozen=True, array_like=True):
    """The digests of images after one another, the nearest first, and the cosine of each.

    So many images were `compared`; `unread` others were not, as the sender is still reading their features.
    """

    kind = 81

    digests: Annotated[bytes, Meta(max_length=32 * ALIKE_MAX)]
    cosines: Annotated[list[Annotated[float, Meta(ge=-1, le=1)]], Meta(max_length=ALIKE_MAX)]
    compared: Count
    unread: Count


MESSAGES: Final[dict[int, type[Message]]] = {
    message.kind: message
    for message in (
        Hello, Refused, Cancel, Pace, Get, Found, Missing, BatchGet, Batch, Has, Held, Put, Forget, Done,
        Remove, Applied, Claim, Granted, Leased, Await, Release, Difference,
        Ping, Ack, GetState, State, Leave, RemovedSums, RemovedPart, GetKeys, Keys,
        HowSoon, Soon, Encode, Encoded, NotEncoded, Look, LookMany,
        GetActivity, Activity, FindAlike, Alike, Apply, GetTombstones, Tombstones,
    )
}  # fmt: skip

REQUESTS: Final = frozenset(
    m.kind for m in (
        Get, BatchGet, Has, Put, Forget, Remove, Claim, Await, Release,
        Ping, GetState, State, Leave, RemovedSums, RemovedPart, GetKeys, HowSoon, Encode, Look, LookMany,
        GetActivity, FindAlike, Apply, GetTombstones,
    )
)  # fmt: skip
ANSWERS: Final = frozenset(
    m.kind for m in (
        Found, Difference, Missing, Batch, Held, Done, Applied, Granted, Leased,
        Ack, State, Refused, RemovedSums, RemovedPart, Keys, Soon, Encoded, NotEncoded, Activity, Alike, Tombstones,
    )
)  # fmt: skip
TO_CLOUD_NODE: Final = frozenset(m.kind for m in (Get, BatchGet, Has, Put, Forget, Ping, GetState, Look, LookMany))
TO_PROGRAMS: Final = frozenset(m.kind for m in (Look, LookMany))
WITH_BLOB: Final = frozenset(
    m.kind for m in (Found, Difference, Batch, Put, Keys, Encode, Encoded, FindAlike, Tombstones)
)

_encoder = msgspec.msgpack.Encoder()
_decoders: Final[dict[int, msgspec.msgpack.Decoder[Any]]] = {
    kind: msgspec.msgpack.Decoder(message) for kind, message in MESSAGES.items()
}


def encode(message: Message | Member) -> bytes:
    """The message's fields; its kind goes into the frame. For a Member, its part of a message."""
    return _encoder.encode(message)


def decode(kind: int, head: bytes | memoryview) -> Message:
    """The message of a known `kind`; RemoteProtocolError when `head` is not one."""
    try:
        message: Message = _decoders[kind].decode(head)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:  # arrays nested a thousand deep
        raise RemoteProtocolError(f"{MESSAGES[kind].__name__} that does not decode: {error}") from None
    return message
