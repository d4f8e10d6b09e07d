"""Keys and features that carry a number, so that a read or a raw file reveals which write it came from."""

from __future__ import annotations

import re

import numpy as np

from ...protocol import payload as payloads
from ...protocol.keys import EncoderIdentity, FeatureKey, digest_of

_ENCODER = EncoderIdentity.declared("numbered", "1")
_VALUE = re.compile(rb"value=(\d{10})")


def numbered_key(number: int, encoder: EncoderIdentity = _ENCODER) -> FeatureKey:
    """Return a deterministic cache key for `number`."""
    return FeatureKey(digest_of(b"key %d" % number), encoder)


def numbered_payload(key: FeatureKey, value: int) -> payloads.Payload:
    """Return features whose raw bytes spell `value`. Odd values have metadata, which selects payload format 2."""
    array = np.frombuffer(b"value=%010d" % value, np.float32).reshape(1, 4)
    return payloads.encode(array, key, exact=True, note={"parity": "odd"} if value % 2 else {})


def value_of(payload: payloads.Payload) -> int:
    """Return the value that `numbered_payload` stored in `payload`."""
    return int(payload.array().tobytes().removeprefix(b"value="))


def values_in(content: bytes | bytearray) -> set[int]:
    """Return the values that can be read in a raw file."""
    return {int(digits) for digits in _VALUE.findall(content)}
