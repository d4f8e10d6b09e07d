"""The kinds of the names that deletes have."""

from hashlib import sha256

import pytest
from edgecache.node.ordering.tombstone_names import NameKind, clear_name, is_encoder_wide, is_valid_name, kind_of

IMAGE, ENCODER = b"i" * 32, b"e" * 32


@pytest.mark.parametrize(
    ("name", "kind", "is_wide"),
    [
        (IMAGE + ENCODER, NameKind.KEY, False),
        (IMAGE, NameKind.IMAGE, False),
        (sha256(b"edgecache clear").digest(), NameKind.IMAGE, False),
        (sha256(b"edgecache every image").digest() + ENCODER, NameKind.ENCODER_VERSION, True),
        (clear_name("mine"), NameKind.ENCODER, True),
        (sha256(b"edgecache all images").digest() + ENCODER, NameKind.OUTDATED_VERSION, False),
    ],
    ids=range(6),
)
def test_stored_names_keep_their_kinds(name, kind, is_wide):
    assert (kind_of(name), is_encoder_wide(name)) == (kind, is_wide)
    assert is_valid_name(name)
    assert not is_valid_name(name[1:])
