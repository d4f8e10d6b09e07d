"""Responses in the binary protocol, which reference stored payloads without copying them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from ...protocol import messages
from ...protocol.connection import BATCH_BYTES_MAX
from ...protocol.readers import readable, reads_all

if TYPE_CHECKING:
    from ...protocol.frames import Buffer
    from ...protocol.messages import Hello, Message
    from ...protocol.payload import Payload


class Answer(NamedTuple):
    """A message, the buffers of its blob, and their total size."""

    message: Message
    blob: Sequence[Buffer] = ()
    blob_bytes: int = 0


def batch(asker: Hello, held: Sequence[Payload | None], unread: Collection[int] = ()) -> Answer:
    """Build a batch response with as many of `payloads` as fit, in a format that `requester` supports.

    `unread` has the indexes of payloads that exist but could not be read in time.
    """
    supports_all_formats = reads_all(asker)
    if supports_all_formats and all(held):
        # This is equivalent to `sendable` and twice as fast.
        blob: list[Any] = [payload.held for payload in held if payload is not None]
        sizes = [*map(len, blob)]
        if sum(sizes) <= BATCH_BYTES_MAX:  # The common case.
            return Answer(messages.Batch(sizes), blob, sum(sizes))
    sizes, blob, total = [], [], 0  # Some payloads are missing or need conversion, or not all of them fit.
    for index, stored in enumerate(held):
        payload = stored if stored is None or supports_all_formats else readable(stored, asker)
        size = payload.nbytes if payload is not None else 0
        if payload is None:
            sizes.append(messages.DID_NOT_FIT if index in unread else messages.NOT_HERE)
        elif total and total + size > BATCH_BYTES_MAX:  # The first payload is sent even if it exceeds the limit.
            sizes.append(messages.DID_NOT_FIT)
        else:
            sizes.append(size)
            blob.append(payload.sendable)
            total += size
    return Answer(messages.Batch(sizes), blob, total)
