"""Tells the features that a model computes from the *bookkeeping* entries that are stored beside them.

Counters, the access log and the count of entries leave out:

- Thumbnails, labels, links and states, which have pseudo-encoders.
- The records in which named streams list their key frames. A miss on one cannot be recognized, so clients locate a
  record before they read it.
- The records of a cached function, which share an encoder with the results of its calls. They hold an image's secret
  (`integrations/plain_functions/sealing.py`), the images that a call's `key=` hides, or the first origin.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from .errors import CorruptPayload
from .function_encoders import IMAGES_NOTE, ORIGIN_NOTE, SECRET_NOTE, holds_calls
from .keys import UNNAMED
from .links import is_pseudo_encoder, is_stream_record

if TYPE_CHECKING:
    from .keys import EncoderIdentity
    from .payload import Payload


def is_bookkeeping(payload: Payload) -> bool:
    """Return whether `payload` holds something other than features or a function's result."""
    encoder = payload.key.encoder
    if is_pseudo_encoder(encoder) or read_record_kind(encoder, payload) is not None:
        return True
    try:
        return is_stream_record(payload)
    except CorruptPayload:
        return False


def read_record_kind(encoder: EncoderIdentity, payload: Payload) -> str | None:
    """Return the field that a cached function's record has in its note, or None if `payload` is no such record."""
    if not holds_calls(encoder):  # The header of an upload may still lack its key.
        return None
    try:
        fields = list(payload.note())
    except CorruptPayload:
        return None
    if fields in ([SECRET_NOTE], [IMAGES_NOTE], [ORIGIN_NOTE]):
        return fields[0]
    return None


def is_request(encoder: EncoderIdentity, payload: Payload | None) -> bool:
    """Return whether a lookup for `encoder` may count as a hit or a miss. `payload` is what it found."""
    if payload is None:
        return not is_pseudo_encoder(encoder)
    return not is_bookkeeping(payload)


def reveals_miss(fill: Payload) -> bool:
    """Return whether `fill` is the result of a call, whose miss counts only now.

    A call may miss several records before its result, and a node cannot tell those lookups apart.
    """
    return holds_calls(fill.key.encoder) and not is_bookkeeping(fill)


def holds_only_features(encoder: EncoderIdentity) -> bool:
    """Return whether no entry of `encoder` is bookkeeping, so that its entries need not be read."""
    return not (is_pseudo_encoder(encoder) or holds_calls(encoder) or encoder.name == UNNAMED)
