"""Responses in the binary protocol, which reference stored payloads without copying them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from ....protocol import messages
from ....protocol.connection import BATCH_BYTES_MAX

if TYPE_CHECKING:
    from ....protocol.frames import Buffer
    from ....protocol.messages import Message
    from ....protocol.payload import Payload
    from ...lookup.results import FoundFeatures


class PeerResponse(NamedTuple):
    """A message, the buffers of its blob, and their total size."""

    message: Message
    blob: Sequence[Buffer] = ()
    blob_bytes: int = 0


MISSING = PeerResponse(messages.Missing())
DECLINED = PeerResponse(messages.Declined())


def build_located_response(found: FoundFeatures) -> PeerResponse:
    """Build the response to a client's lookup from its result."""
    converted_from = None if found.converted_from is None else str(found.converted_from)
    message = messages.Located(found.source, found.node, "", converted_from)
    return PeerResponse(message, (found.payload.sendable,), found.payload.nbytes)


def build_batch_response(payloads: Sequence[Payload | None], unread: Collection[int] = ()) -> PeerResponse:
    """Build a batch response with as many of `payloads` as fit.

    `unread` has the indexes of payloads that exist but could not be read in time.
    """
    if all(payloads):
        # This is equivalent to `sendable` and twice as fast.
        blob: list[Any] = [payload.buffer for payload in payloads if payload is not None]
        sizes = [*map(len, blob)]
        if sum(sizes) <= BATCH_BYTES_MAX:  # The common case.
            return PeerResponse(messages.Batch(sizes), blob, sum(sizes))
    sizes, blob, total = [], [], 0  # Some payloads are missing, or not all of them fit.
    for index, payload in enumerate(payloads):
        if payload is None:
            sizes.append(messages.DID_NOT_FIT if index in unread else messages.NOT_STORED)
            continue
        size = payload.nbytes
        if total and total + size > BATCH_BYTES_MAX:  # The first payload is sent whatever its size.
            sizes.append(messages.DID_NOT_FIT)
        else:
            sizes.append(size)
            blob.append(payload.sendable)
            total += size
    return PeerResponse(messages.Batch(sizes), blob, total)
