"""Recognizes the entries that a cached function reads on its way to a result, so that a call counts as one request.

A function with arguments besides its image first reads that image's secret, from which it derives the result's digest
(`client/integrations/plain_functions/sealing.py`). Secrets and results share an encoder, but only results record an
inference time.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...protocol.errors import CorruptPayload
from ...protocol.function_encoders import holds_calls
from ...protocol.monitoring import read_compute_s

if TYPE_CHECKING:
    from ...protocol.payload import Payload


def is_bookkeeping(payload: Payload | None) -> bool:
    """Return whether `payload` belongs to a cached function but is not one of its results."""
    if payload is None or not holds_calls(payload.key.encoder):
        return False
    try:
        return read_compute_s(payload.note()) is None
    except CorruptPayload:
        return False
