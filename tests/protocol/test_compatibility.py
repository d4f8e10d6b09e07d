"""Payloads and messages are downgraded for nodes of the first release."""

from __future__ import annotations

import msgspec
import numpy as np
from edgecache.protocol.compatibility import adapt_message, adapt_payload
from edgecache.protocol.keys import UNNAMED, EncoderIdentity, FeatureKey
from edgecache.protocol.messages import PAYLOAD_2, Encoder, Hello, State
from edgecache.protocol.payload import encode

NEW = Hello(1, "cluster", "a" * 32, "b" * 32, "name", "", 1, "", 2, 3, PAYLOAD_2)
OLD = msgspec.structs.replace(NEW, capabilities=0)


def test_unnamed_features_are_withheld_from_older_nodes() -> None:
    array = np.ones((2, 8), np.float32)
    named, unnamed = (
        encode(array, FeatureKey(bytes(32), EncoderIdentity.declared(name, "1"))) for name in ("mine", UNNAMED)
    )
    assert (adapt_payload(named, OLD), adapt_payload(unnamed, OLD), adapt_payload(unnamed, NEW)) == (
        named,
        None,
        unnamed,
    )
    encoders = [Encoder(name, "1", bytes(32)) for name in ("mine", UNNAMED)]
    state = State([], encoders, [])
    assert adapt_message(state, OLD) == State([], encoders[:1], [])
    assert adapt_message(state, NEW) == state
