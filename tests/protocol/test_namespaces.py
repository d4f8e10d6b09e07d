"""Namespaces: a secret salts a digest."""

from __future__ import annotations

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import digest_of
from edgecache.protocol.namespaces import Namespace, storage_digest

SECRET = "a secret of many characters".replace(" ", "-")


def test_a_digest_is_salted_by_hmac_sha_256() -> None:
    # printf 'what do ya want for nothing?' | openssl dgst -sha256 -hmac JefeJefeJefeJefe
    salted = Namespace("Jefe" * 4).salt(b"what do ya want for nothing?")
    assert salted.hex() == "2ccd85dfc8d18cb5d84fef4b198554699fece6e8692c9147b0da983f5b7bd413"
    assert storage_digest(digest_of(b"image"), None) == digest_of(b"image")


def test_salted_digest_depends_on_secret_and_image() -> None:
    one, other = Namespace(SECRET), Namespace(SECRET + "2")
    images = [digest_of(b"one"), digest_of(b"other")]
    assert len({storage_digest(image, namespace) for image in images for namespace in (None, one, other)}) == 6


@pytest.mark.parametrize(
    "secret", ["", "fifteen-chars..", "x" * 129, "sixteen chars...", "sixteen-chars..\n", "größer-als-ascii"]
)
def test_invalid_secret_is_rejected_without_being_echoed(secret: str) -> None:
    with pytest.raises(InvalidValue, match=rf"^namespace of {len(secret)} characters: expected 16 to 128 ") as exc_info:
        Namespace(secret)
    assert not secret or secret not in str(exc_info.value)
    assert SECRET not in repr(Namespace(SECRET))
