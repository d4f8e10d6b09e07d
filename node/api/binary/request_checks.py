"""Checks the parts of requests that their schemas cannot. Each function raises `RemoteProtocolError`."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import msgspec

from ....protocol import messages
from ....protocol.errors import RemoteProtocolError
from ....protocol.keys import DIGEST_BYTES, PACKED_KEY_BYTES
from ...ordering.ordered_write import OrderedWrite


def validate_keys(names: Sequence[bytes], lengths: Collection[int] = (PACKED_KEY_BYTES,)) -> Sequence[bytes]:
    """Return `names`, unless there are too many or one has the wrong length."""
    if len(names) > messages.KEYS_MAX:
        raise RemoteProtocolError(f"{len(names)} keys in one request; the limit is {messages.KEYS_MAX}")
    for length in set(map(len, names)):
        if length not in lengths:
            raise RemoteProtocolError(f"key of {length} bytes: {' or '.join(map(str, sorted(lengths)))} expected")
    return names


def parse_write(request: messages.Apply) -> OrderedWrite:
    """Return the write in `request`. A put names keys, and a delete may also name images."""
    validate_keys(
        request.names, (PACKED_KEY_BYTES,) if request.deleted_by is None else (PACKED_KEY_BYTES, DIGEST_BYTES)
    )
    if not request.names:
        raise RemoteProtocolError("a write without keys")
    if request.deleted_by is None and len(set(request.names)) < len(request.names):
        raise RemoteProtocolError("a put that repeats a key")
    return OrderedWrite(*msgspec.structs.astuple(request))
