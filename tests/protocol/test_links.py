"""Links from an image to a similar earlier one."""

from __future__ import annotations

import numpy as np
import pytest
from edgecache.protocol import payload as payloads
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of
from edgecache.protocol.links import create_link, link_encoder, link_target

ENCODER = EncoderIdentity.declared("mine", "1")
KEY = FeatureKey(digest_of(b"frame 2"), ENCODER)


@pytest.mark.parametrize("similarity", [0.95, 0.99, 0.999, 1.0])
def test_link_resolves_only_if_similarity_suffices(similarity: float) -> None:
    link = payloads.parse(create_link(KEY, digest_of(b"frame 1"), similarity).data)
    assert link_target(link, similarity) == digest_of(b"frame 1")
    assert link_target(link, similarity - 0.01) == digest_of(b"frame 1")
    assert link_target(link, similarity + 0.001) is None


def test_link_key_differs_from_feature_key() -> None:
    link = create_link(KEY, digest_of(b"frame 1"), 0.99)
    assert link.key == FeatureKey(KEY.digest, link_encoder(ENCODER))
    assert link.key.encoder not in (ENCODER, link_encoder(EncoderIdentity.declared("mine", "2")))
    assert link.nbytes < 600


def test_malformed_link_has_no_target() -> None:
    for values in (np.ones((4, 8)), np.full((1, 33), 0.5), np.full((1, 33), 300.0), np.full((1, 33), -1.0)):
        assert link_target(payloads.encode(values.astype(np.float32), KEY, exact=True), 0.1) is None
