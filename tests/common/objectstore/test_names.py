"""The object naming scheme."""

from __future__ import annotations

import json
import re

import pytest
from edgecache.common.objectstore import names
from edgecache.protocol.keys import EncoderIdentity, FeatureKey, digest_of

DIGEST = digest_of(b"a photograph")


@pytest.mark.parametrize("name", ["..", "../../etc/passwd", "a/b", "%2e%2e", "con", "~"])
def test_object_name_contains_no_user_text(name: str) -> None:
    identity = EncoderIdentity(name, name, digest_of(b"weights"))
    key = FeatureKey(DIGEST, identity).packed
    for object_name in (names.feature_name(key), names.tombstone_name(key), names.pack_name(identity.digest, DIGEST)):
        assert re.fullmatch(r"[a-z]+/[0-9a-f]{64}/[0-9a-f]{64}", object_name)
    assert re.fullmatch(r"encoders/[0-9a-f]{64}\.json", names.descriptor_name(identity.digest))


def test_encoders_that_differ_in_any_part_have_their_own_objects() -> None:
    identities = [
        EncoderIdentity("a", "1", digest_of(b"weights")),
        EncoderIdentity("b", "1", digest_of(b"weights")),
        EncoderIdentity("a", "2", digest_of(b"weights")),
        EncoderIdentity("a", "1", digest_of(b"other weights")),
    ]
    assert len({names.feature_name(FeatureKey(DIGEST, identity).packed) for identity in identities}) == 4


def test_trailing_digest_is_parsed_and_foreign_names_are_ignored() -> None:
    key = FeatureKey(DIGEST, EncoderIdentity("a", "1", digest_of(b"weights"))).packed
    assert names.parse_trailing_digest(names.feature_name(key)) == DIGEST
    assert names.feature_name(key).startswith(names.encoder_prefix(names.FEATURES, key[32:]))
    for foreign_name in (
        "",
        "features/x/y",
        names.feature_name(key) + ".tmp",
        names.feature_name(key).upper(),
        f"{'0' * 63}\n",
    ):
        assert names.parse_trailing_digest(foreign_name) is None


def test_an_encoder_is_described_by_name_version_and_fingerprint() -> None:
    identity = EncoderIdentity("edgecache/tiny", "1", digest_of(b"weights"))
    assert json.loads(names.serialize_identity(identity)) == {
        "name": "edgecache/tiny", "version": "1", "fingerprint": digest_of(b"weights").hex(),
    }  # fmt: skip
