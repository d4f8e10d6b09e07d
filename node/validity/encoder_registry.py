"""Tracks the encoders in the cluster."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING

from ...protocol.keys import (
    DIGEST_BYTES,
    FINGERPRINT_DIGITS_MIN,
    UNNAMED,
    EncoderIdentity,
)
from ...protocol.messages import HOLDS, RUNS, Length
from .errors import AnotherLength
from .lengths import UNKNOWN, Lengths

if TYPE_CHECKING:
    from ...protocol.payload import Payload


IDENTITIES_MAX = 64


class Revision:
    """Counts changes to what a node knows about encoders, so that cached results can be invalidated."""

    def __init__(self) -> None:
        self.changes = 0
        """Number of changes to the state that nodes gossip."""
        self.meanings = 0
        """Increases whenever a request could resolve to a different encoder than before."""
        self.on_change: Callable[[], None] = lambda: None

    def record_shared_change(self) -> None:
        """Record a change that must be gossiped to other nodes."""
        self.changes += 1
        self.record_local_change()

    def record_local_change(self) -> None:
        """Record a change that only affects how this node resolves requests."""
        self.meanings += 1
        self.on_change()


class EncoderRegistry:
    """Tracks the encoders in the cluster and their feature dimensions."""

    def __init__(self, revision: Revision, held: Callable[[bytes], int]) -> None:
        self.own: EncoderIdentity | None = None
        self.own_shape: tuple[int, int] | None = None
        self.in_use: tuple[frozenset[bytes], frozenset[bytes]] | None = None  # run by members, held by members
        self._revision = revision
        self._held = held
        self._lengths = Lengths()
        self._known: dict[bytes, EncoderIdentity] = {}
        # Caches, each with the `changes` that it is good for: the sorted identities, and how `version_of` spells them.
        self._listed: tuple[int, list[EncoderIdentity]] = -1, []
        self._spelled: tuple[int, dict[bytes, str]] = -1, {}

    def use(self, own: EncoderIdentity, shape: tuple[int, int] | None = None) -> None:
        """Take `own` as this node's encoder, which a request means when it names none.

        `shape`: the (tokens, dim) of all its features.
        """
        if own is self.own and shape == self.own_shape:
            return  # every request but the first comes here
        self.own = own
        self.own_shape = shape
        self._revision.record_local_change()
        self.learn(own)
        if shape is not None and self._lengths.runs(own.digest, shape[1]):
            self._revision.record_shared_change()

    def fits(self, payload: Payload) -> bool:
        """Whether `payload` has its encoder's shape; always true for encoders that this node does not run."""
        is_own = self.own_shape is not None and payload.key.encoder == self.own
        return not is_own or (payload.tokens, payload.dim) == self.own_shape

    def learn(self, identity: EncoderIdentity) -> bool:
        """Note that `identity` exists; False if that is no news. Keeps 64 at most and drops the oldest first."""
        is_back = self._lengths.is_over(identity.digest) and self._lengths.is_there(identity.digest)
        if identity.digest in self._known and not is_back:
            return False
        self._known[identity.digest] = identity
        self.in_use = None
        self._revision.record_shared_change()
        while len(self._known) > IDENTITIES_MAX:
            oldest = next((digest for digest in self._known if self._lengths.is_over(digest)), None)
            del self._known[oldest or next(digest for digest, known in self._known.items() if known != self.own)]
        return True

    def hear(self, identity: EncoderIdentity, length: Length = UNKNOWN) -> None:
        """A peer announces `identity`, or that it has been forgotten, with the `length` of its features."""
        digest, before = identity.digest, self._lengths.of(identity.digest)
        if self._lengths.hear(digest, length):
            self._revision.record_shared_change()
        if identity == self.own and self.own_shape is not None and self._lengths.runs(digest, self.own_shape[1]):
            self._revision.record_shared_change()
        if self._lengths.is_over(digest):
            if not self.uses(digest):
                return
            self._lengths.is_there(digest, before.dim, self._held(digest))  # not over: this node uses it
        self.learn(identity)

    def saw(self, payload: Payload) -> None:
        """Learn the encoder and its features' length from `payload`, which this node holds."""
        encoder = payload.key.encoder
        self.learn(encoder)
        if not self._lengths.of(encoder.digest).dim and encoder.name != UNNAMED:
            self._lengths.is_there(encoder.digest, payload.dim, self._held(encoder.digest))
            self._revision.record_shared_change()

    def forget(self, digest: bytes) -> None:
        """Drop the identity with that `digest` on this node only, unless it is the node's own encoder."""
        if (known := self._known.get(digest)) is not None and known != self.own:
            del self._known[digest]
            self._revision.record_shared_change()

    def end(self, identity: EncoderIdentity) -> None:
        """Forget `identity` on all nodes, since none runs it or has its features; its name may get another length.

        It spreads to the members like all other knowledge.
        """
        self._lengths.end(identity.digest)
        self._revision.record_shared_change()

    def known(self) -> list[EncoderIdentity]:
        """Every known identity, sorted by name and version."""
        if self._listed[0] != self._revision.changes:
            self._listed = (
                self._revision.changes,
                [one for one in self.shared() if not self._lengths.is_over(one.digest)],
            )
        return list(self._listed[1])

    def shared(self) -> list[EncoderIdentity]:
        """Like `known`, but with the forgotten identities, since members must hear that those are forgotten."""
        return sorted(self._known.values(), key=lambda known: (known.name, known.version, known.fingerprint))

    def has_name(self, name: str) -> bool:
        """Whether an encoder of that name is known."""
        return any(known.name == name for known in self.known())

    def uses(self, encoder: bytes) -> int:
        """Flags for the encoder with that digest: HOLDS if this node has features of it, RUNS if it runs it."""
        runs = RUNS if self.own is not None and self.own.digest == encoder else 0
        return runs | (HOLDS if self._held(encoder) else 0)

    def are_in_use(self, run: Collection[bytes], held: Collection[bytes]) -> None:
        """Members now `run` these encoders and have features of those in `held`; `resolve` prefers them."""
        in_use = frozenset(run), frozenset(held)
        if in_use != self.in_use:
            self.in_use = in_use
            self._revision.record_local_change()

    def may_be_in_use(self) -> None:
        """Drop the last report by `are_in_use`, which is too old."""
        if self.in_use is not None:
            self.in_use = None
            self._revision.record_local_change()

    def length(self, identity: EncoderIdentity) -> Length:
        """How many numbers a token of its features has, in the form that nodes exchange."""
        return self._lengths.of(identity.digest)

    def bring(self, identity: EncoderIdentity, dim: int) -> bool:
        """Note that a user puts features of `identity` with `dim` numbers a token; whether to inform members at once.

        AnotherLength if its existing features have another length. Features without an encoder's name may have any.
        """
        if not dim or identity.name == UNNAMED:
            return self.learn(identity)
        known = self._lengths.of(identity.digest).dim
        if known not in (0, dim):
            raise AnotherLength(
                f"{self.shown(identity)}: its features have {known} numbers a token, and these have {dim}: "
                "put them as another version (version=V), or under another name"
            )
        is_new = self.learn(identity)
        if self._lengths.is_there(identity.digest, dim, self._held(identity.digest) + 1):
            self._revision.record_shared_change()
        return is_new or not known

    def lengths(self) -> Mapping[bytes, Length]:
        """The lengths that a restart must not change, by the digest of the identity."""
        return self._lengths.settled()

    def recall(self, lengths: Mapping[bytes, Length]) -> None:
        """Restore the `lengths` from before a restart."""
        for encoder, length in lengths.items():
            self._lengths.hear(encoder, length)

    def version_of(self, identity: EncoderIdentity) -> str:
        """The version that means only `identity`: with digits of the fingerprint if others share name and version."""
        if self._spelled[0] != self._revision.changes:
            known = self.known()
            shared = Counter((one.name, one.version) for one in known)
            unclear = [one for one in known if shared[one.name, one.version] > 1 or "~" in one.version]
            self._spelled = self._revision.changes, {one.digest: self._spell(one) for one in unclear}
        return self._spelled[1].get(identity.digest, identity.version)

    def shown(self, identity: EncoderIdentity) -> str:
        """`NAME@VERSION`, which distinguishes `identity` from all other known ones."""
        return f"{identity.name}@{self.version_of(identity)}"

    def _spell(self, identity: EncoderIdentity) -> str:
        """The version of `identity`, with as many digits of the fingerprint as needed."""
        text = identity.version
        for digits in range(FINGERPRINT_DIGITS_MIN, 2 * DIGEST_BYTES + 1):
            if self.of_version(identity.name, text) == [identity]:
                break
            text = identity.version_with(digits)
        return text

    def of_version(self, name: str, version: str) -> list[EncoderIdentity]:
        """The known identities that `version` means, by digits of the fingerprint or else literally.

        One fingerprint in four billion fits by chance.
        """
        of_name = [known for known in self.known() if known.name == name]
        spelled = [known for known in of_name if known.is_spelled(version)] if "~" in version else []
        return spelled or [known for known in of_name if known.version == version]

    def made_by_nodes(self, name: str, version: str | None = None) -> list[EncoderIdentity]:
        """The known encoders of that name and version that nodes run or have run; without those that users declare."""
        known = [one for one in self.known() if one.name == name and not one.is_declared]
        return [one for one in known if version in (None, one.version)]
