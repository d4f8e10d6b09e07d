"""What a lookup answers: features, nothing, or `Unanswered`; and how far it may look.

Only an answer from every node that may have features proves that there are none. So a lookup that has found nothing,
while one of those nodes is silent, raises `Unanswered` instead of answering "not here".
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import TYPE_CHECKING, TypeVar

from ...protocol.errors import EdgeCacheError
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


# -- no answer from all -----------------------------------------------------------------------------------------------

# How long a request without a time limit waits for silent members. A device that hung for a moment has answered by
# then. The members declare a lost one dead after some 10 s, and no request waits for it from then on.
PATIENCE_S = 5.0
# It asks again after 0.1 s, then after half as long again each time, up to half a second.
AGAIN_FIRST_S, AGAIN_MAX_S = 0.1, 0.5
# When a caller should ask again: a silent member has then answered, or will soon be declared dead.
RETRY_S = 5.0
NAMED_MAX = 8  # in one message

_T = TypeVar("_T")


class Unanswered(EdgeCacheError):
    """No node that answers has the features, and some that may have them do not answer."""

    def __init__(self, why: str, *, is_lasting: bool = False) -> None:
        """`is_lasting`: this is unlikely to change within seconds."""
        super().__init__(why)
        self.is_lasting = is_lasting


class Overwritten(Unanswered):
    """A write arrived during the lookup, so finding nothing does not prove a miss."""

    def __init__(self) -> None:
        super().__init__("the key was written during the lookup")


def silent(names: Sequence[str]) -> Unanswered:
    """The error for nodes that do not answer, by their names."""
    shown = ", ".join(names[:NAMED_MAX]) + (f" and {len(names) - NAMED_MAX} more" if len(names) > NAMED_MAX else "")
    return Unanswered(f"{shown} {'does' if len(names) == 1 else 'do'} not answer")


async def patiently(ask: Callable[[], Awaitable[_T]], patience_s: float | None, now: Callable[[], float]) -> _T:
    """The result of `ask`, which is repeated while it raises `Unanswered`: for `patience_s`, or the usual time.

    Without `patience_s`, it gives up at once if the trouble is lasting.
    """
    until = now() + (PATIENCE_S if patience_s is None else patience_s)
    again_s = AGAIN_FIRST_S
    while True:
        try:
            return await ask()
        except Unanswered as unanswered:
            if now() >= until or (unanswered.is_lasting and patience_s is None):
                raise
        await asyncio.sleep(min(again_s, max(0.0, until - now())))
        again_s = min(1.5 * again_s, AGAIN_MAX_S)
