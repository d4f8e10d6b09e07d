"""Entries for the tests of similarity searches."""

from __future__ import annotations

import numpy as np
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, SearchableKey

ENCODER = EncoderIdentity.declared("mine", "1")
DIRECTIONS = [(1.0, 0.0), (0.9, 0.3), (0.5, 0.8), (-1.0, 0.0)]


def payload(number: int, kind: type[FeatureKey] = SearchableKey) -> payloads.Payload:
    return payloads.encode(
        np.array([DIRECTIONS[number]] * 3, np.float32), kind(bytes([number]) * 32, ENCODER), exact=True
    )
