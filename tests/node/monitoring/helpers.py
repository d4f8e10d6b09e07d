"""Entries for the meter to count."""

from __future__ import annotations

import numpy as np
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey
from edgecache.protocol.monitoring import compute_note

MINE = EncoderIdentity.declared("mine", "1").digest


def entry(number: int, compute_s: float | None = None, encoder: str = "mine") -> payloads.Payload:
    key = FeatureKey(number.to_bytes(32, "big"), EncoderIdentity.declared(encoder, "1"))
    return payloads.encode(np.ones((1, 8), "f4"), key, note={} if compute_s is None else compute_note(compute_s))
