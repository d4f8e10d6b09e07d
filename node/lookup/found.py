"""What a lookup answers: features, nothing, or `Unanswered`; and how far it may look.

Only an answer from every node that may have features proves that there are none. So a lookup that has found nothing,
while one of those nodes is silent, raises `Unanswered` instead of answering "not here".
"""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import TYPE_CHECKING

from ...protocol.features import Features

if TYPE_CHECKING:
    from ...protocol.features import Source
    from ...protocol.keys import EncoderIdentity
    from ...protocol.payload import Payload


class Reach(StrEnum):
    """How far a request may look."""

    LOCAL = "local"
    CLUSTER = "cluster"
    ANY = "any"


class Asker(Enum):
    """On whose behalf this node looks for an image's features."""

    USER = "user"
    MEMBER = "member"
    """Another member, which delegated the image to this node."""
    LESSEE = "lessee"
    """A member that delegated the image and passed on its lease to make the features."""


@dataclass(frozen=True, slots=True)
class FoundFeatures:
    """The payload, where it came from, and the name of the node that held or made it."""

    payload: Payload
    source: Source
    node: str
    converted_from: EncoderIdentity | None = None
    """The older encoder whose features a fitted map converted; None: these are the requested encoder's own."""
    was_delegated: bool = False
    """Whether this node had another member encode the image."""

    def features(self) -> Features:
        """The payload as a user gets it: decoded."""
        payload = self.payload
        old = None if self.converted_from is None else str(self.converted_from)
        return Features(payload, payload.key, payload.fidelity, payload.codec.label, self.source, self.node, old)


@dataclass(frozen=True, slots=True)
class Stored:
    """The result of a put: how many nodes now hold the payload, and the payload as they hold it."""

    copies: int
    payload: Payload
