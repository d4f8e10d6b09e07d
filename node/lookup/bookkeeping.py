"""Says what a request is: a lookup of features that a model computes. Counters and the access log share this rule.

Lookups of other entries are bookkeeping:

- Thumbnails, labels and links, which have pseudo-encoders.
- The records in which named streams list their key frames. A miss on one cannot be recognized, so clients locate a
  record before they read it.
- The secret that a cached function with arguments besides its image reads first, to derive the result's digest
  (`client/integrations/plain_functions/sealing.py`). Secrets and results share an encoder, but only results record an
  inference time.
- The record of a cached function's first origin, which shares that encoder. Clients locate it before they read it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...protocol.errors import CorruptPayload
from ...protocol.function_encoders import holds_calls
from ...protocol.keys import UNNAMED
from ...protocol.links import is_pseudo_encoder, is_stream_record
from ...protocol.monitoring import read_compute_s

if TYPE_CHECKING:
    from ...protocol.keys import EncoderIdentity
    from ...protocol.payload import Payload


def is_request(encoder: EncoderIdentity, payload: Payload | None) -> bool:
    """Return whether a lookup for `encoder` counts as a hit or a miss. `payload` is what it found."""
    if is_pseudo_encoder(encoder):
        return False
    try:
        return payload is None or not (_is_secret(payload) or is_stream_record(payload))
    except CorruptPayload:
        return True


def holds_only_features(encoder: EncoderIdentity) -> bool:
    """Return whether every lookup for `encoder` is a request, so that its entries need not be read."""
    return not (is_pseudo_encoder(encoder) or holds_calls(encoder) or encoder.name == UNNAMED)


def _is_secret(payload: Payload) -> bool:
    return holds_calls(payload.key.encoder) and read_compute_s(payload.note()) is None
