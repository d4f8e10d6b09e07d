"""The form in which nodes store and transfer a language model's state after a photograph.

A state is 10 to 150 times as large as the photograph's tokens, and can always be computed again. It therefore stays on
the disk of the node that received it, and moves only in the pieces that a kiosk asks for. To a node it is opaque: a
payload of `STATES_ENCODER` whose codes are encrypted bytes (`integrations/engines/sealed_states.py`).
"""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np
from numpy.typing import NDArray

from . import payload as payloads
from .codecs import Codec
from .errors import CorruptPayload
from .keys import FeatureKey
from .links import STATES_ENCODER

STATES_PATH: Final = "/v1/states"
TOTAL_HEADER: Final = "EdgeCache-Total-Bytes"
HOLDER_HEADER: Final = "EdgeCache-Holder"
PIECE_BYTES_MAX: Final = 1024 * 1024
WIDTH: Final = 8192
_SIZE_NOTE: Final = "bytes"


class StatePiece(NamedTuple):
    """A range of a state's payload."""

    data: bytes | bytearray | memoryview
    total_bytes: int
    holder: str
    """The ID of the node that has sent it. Another node's copy has other bytes, because it has another nonce."""


def state_key(digest: bytes) -> FeatureKey:
    return FeatureKey(digest, STATES_ENCODER)


def pack_state(digest: bytes, sealed: bytes | memoryview) -> payloads.Payload:
    """Return the payload of an encrypted state. Raises `InvalidValue` if it is too large."""
    return payloads.encode_bytes(sealed, state_key(digest), WIDTH, {_SIZE_NOTE: str(len(sealed))})


def unpack_state(digest: bytes, data: NDArray[np.uint8]) -> NDArray[np.uint8]:
    """Return a view of the encrypted state in a payload's `data`. Raises `CorruptPayload` if it is damaged."""
    payload = payloads.parse(data.data, state_key(digest).packed)
    size = str(payload.note().get(_SIZE_NOTE))
    if payload.codec is not Codec.INT8 or not size.isdecimal():
        raise CorruptPayload(f"payload of {payload.key}: it is not a state")
    start = payload.body_offset + 4 * payload.tokens  # The scales come first.
    return data[start : start + int(size)]
