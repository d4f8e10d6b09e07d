"""The options and results of lookups."""

from __future__ import annotations

from enum import Enum
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from ...compat import StrEnum
from ...protocol.features import Features
from ..eviction.policy import NO_HINTS, EvictionHints
from .encoder_queue import INTERACTIVE, Ticket

if TYPE_CHECKING:
    from ...protocol.features import Source
    from ...protocol.keys import EncoderIdentity
    from ...protocol.payload import Payload
    from ..peers.deadline import Deadline


class LookupScope(StrEnum):
    """Where a lookup may search: on this node, also on peers, or also in the cloud."""

    LOCAL = "local"
    CLUSTER = "cluster"
    ANY = "any"


class LookupOptions(NamedTuple):
    """Where a lookup searches, what it accepts and how long it waits."""

    deadline: Deadline
    scope: LookupScope = LookupScope.ANY
    min_fidelity: float = -1.0
    stream: str | None = None
    """The camera or client that sent the request."""
    hints: EvictionHints = NO_HINTS
    ticket: Ticket = INTERACTIVE


class Requester(Enum):
    """The party on whose behalf a lookup runs."""

    USER = "user"
    MEMBER = "member"
    """Another member, which delegated the image to this node."""
    LESSEE = "lessee"
    """A member that delegated the image together with its encode lease, or that has already tried to claim it."""


class FoundFeatures(msgspec.Struct, frozen=True):
    """A payload, the tier that it came from, and the name of the node that stored or computed it."""

    payload: Payload
    source: Source
    node: str
    converted_from: EncoderIdentity | None = None
    """The older encoder whose features were converted, or None if there was no conversion."""
    was_delegated: bool = False
    """Whether another member encoded the image for this node."""

    def to_features(self) -> Features:
        """Return the result as a public `Features` object."""
        payload = self.payload
        old = None if self.converted_from is None else str(self.converted_from)
        return Features(payload, payload.key, payload.fidelity, payload.codec.label, self.source, self.node, old)
