"""How nodes store and transfer a language model's state after a photograph.

A state is 10 to 150 times as large as the photograph's tokens, and can always be computed again. It therefore stays on
the disk of the node that received it, and moves only in the pieces that a kiosk asks for. To a node, it is opaque
bytes, which the program has encrypted (`integrations/engines/sealed_states.py`).
"""

from __future__ import annotations

from typing import Final, NamedTuple

STATES_PATH: Final = "/v1/states"
TOTAL_HEADER: Final = "EdgeCache-Total-Bytes"
HOLDER_HEADER: Final = "EdgeCache-Holder"
PIECE_BYTES_MAX: Final = 1024 * 1024
CHUNK_SHAPE: Final = (31, 8192)
"""The INT8 codes of each payload in which a node stores a state."""
CHUNK_BYTES: Final = CHUNK_SHAPE[0] * CHUNK_SHAPE[1]


class StatePiece(NamedTuple):
    """A range of a state."""

    data: bytes | memoryview
    total_bytes: int
    holder: str
    """The ID of the node that has sent it. Another node's copy has other bytes, because it has another nonce."""


def count_chunks(size_bytes: int) -> int:
    return -(-size_bytes // CHUNK_BYTES)
