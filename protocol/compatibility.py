"""Downgrades outgoing payloads and messages for older peers.

Nodes of the first release read only payload format version 1. They would also treat unnamed features as belonging to an
additional encoder, and then reject every request without an encoder name as ambiguous. Such features are therefore not
sent to them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from .keys import UNNAMED
from .messages import PAYLOAD_2, Message, State
from .payload import Payload, to_version_1

if TYPE_CHECKING:
    from .messages import Hello

# Converting a payload of this size blocks the event loop for 4 ms. Larger ones are not sent.
CONVERTED_BYTES_MAX = 1024 * 1024


def supports_all_payloads(peer: Hello) -> bool:
    """Return whether `peer` can read every payload format."""
    return bool(peer.capabilities & PAYLOAD_2)


def adapt_payload(payload: Payload, peer: Hello) -> Payload | None:
    """Return `payload` in a format that `peer` can read, or None if it must not be sent.

    A note is never stripped, because the peer would pass on the incomplete payload.
    """
    if supports_all_payloads(peer):
        return payload
    if payload.key.encoder.name == UNNAMED:
        return None
    if payload.is_version_1:
        return payload
    return to_version_1(payload) if payload.nbytes <= CONVERTED_BYTES_MAX and not payload.note_bytes else None


def adapt_message(message: Message, peer: Hello) -> Message:
    """Remove the unnamed encoder from a State message if `peer` is too old to understand it."""
    if not isinstance(message, State) or supports_all_payloads(peer):
        return message
    return msgspec.structs.replace(message, encoders=[entry for entry in message.encoders if entry.name != UNNAMED])
