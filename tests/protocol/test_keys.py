"""Parsing and validation of digests, encoder identities and keys."""

from __future__ import annotations

from hashlib import sha256
from urllib.parse import quote

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import (
    PACKED_KEY_BYTES,
    EncoderIdentity,
    FeatureKey,
    check_names,
    digest_of,
    format_digest,
    parse_digest,
    parse_encoder,
    without_fingerprint,
)
from hypothesis import given
from hypothesis import strategies as st

DIGITS = "00ff" * 16
VISIBLE = st.characters(min_codepoint=0x21, max_codepoint=0x7E)
NAMES = st.text(VISIBLE.filter(lambda c: c != "@"), min_size=1, max_size=12)
VERSIONS = st.text(VISIBLE, min_size=1, max_size=12)
IDENTITIES = st.builds(EncoderIdentity, NAMES, VERSIONS, st.binary(min_size=32, max_size=32))


@pytest.mark.parametrize("text", [DIGITS, DIGITS.upper(), f"sha256:{DIGITS}", f"sha256:{DIGITS.upper()}"])
def test_digest_accepts_either_case_and_optional_prefix(text: str) -> None:
    assert parse_digest(text) == bytes.fromhex(DIGITS)


@pytest.mark.parametrize(
    "text",
    [
        "",
        DIGITS[:63],
        DIGITS + "0",
        DIGITS[:63] + "g",
        DIGITS[:63] + "\0",
        DIGITS + "\n",
        " " + DIGITS,
        "0x" + DIGITS[2:],
        "../../etc/passwd",
        "../" * 20 + "etc/passwd",
        DIGITS.replace("0", "\u0660"),  # str.isdigit accepts these.
        DIGITS.replace("f", "\uff46"),  # letters that NFKC would make ASCII
        f"SHA256:{DIGITS}",
        f"sha512:{DIGITS}",
        f"sha256:sha256:{DIGITS}",
        f"sha256: {DIGITS}",
    ],
)
def test_malformed_digest_is_rejected(text: str) -> None:
    with pytest.raises(InvalidValue, match="expected 64 hexadecimal digits"):
        parse_digest(text)


def test_error_truncates_and_escapes_invalid_value() -> None:
    with pytest.raises(InvalidValue) as exc_info:
        parse_digest("\x1b[2J\r\n" + "é" * 5000)
    assert str(exc_info.value).isprintable()
    assert str(exc_info.value).isascii()
    assert len(str(exc_info.value)) < 600


@given(st.binary(min_size=32, max_size=32))
def test_digest_round_trips(digest: bytes) -> None:
    assert parse_digest(format_digest(digest)) == digest


def test_the_digest_of_an_image_is_that_of_sha256sum() -> None:
    assert format_digest(digest_of(b"")).startswith("sha256:e3b0c44298fc1c149afbf4c8996fb924")


@given(IDENTITIES, IDENTITIES)
def test_two_encoders_share_an_identity_only_if_they_are_the_same(a: EncoderIdentity, b: EncoderIdentity) -> None:
    assert (a.digest == b.digest) == (a == b)


def test_moving_a_character_between_name_and_version_makes_another_encoder() -> None:
    fingerprint = bytes(32)
    cuts = [EncoderIdentity("abcd"[:cut], "abcd"[cut:], fingerprint).digest for cut in (1, 2, 3)]
    assert len(set(cuts)) == 3


@pytest.mark.parametrize("name", ["", "a b", "a@b", "a\0b", "a\n", "ä", "x" * 201])
def test_a_name_is_short_visible_ascii_without_an_at(name: str) -> None:
    with pytest.raises(InvalidValue, match="encoder name"):
        EncoderIdentity(name, "1", bytes(32))


@pytest.mark.parametrize("version", ["", "1 2", "1\0", "1\n", "١", "x" * 65])
def test_a_version_is_short_visible_ascii(version: str) -> None:
    with pytest.raises(InvalidValue, match="encoder version"):
        EncoderIdentity("name", version, bytes(32))


@pytest.mark.parametrize("size", [0, 31, 33])
def test_fingerprints_and_digests_have_32_bytes(size: int) -> None:
    with pytest.raises(InvalidValue, match=f"{size} bytes"):
        EncoderIdentity("name", "1", bytes(size))
    with pytest.raises(InvalidValue, match=f"{size} bytes"):
        FeatureKey(bytes(size), EncoderIdentity.declared("name", "1"))


def test_declared_identity_differs_from_fingerprinted_one() -> None:
    assert EncoderIdentity.declared("name", "1") == EncoderIdentity.declared("name", "1")
    fingerprinted = EncoderIdentity("name", "1", sha256(b"weights").digest())
    assert EncoderIdentity.declared("name", "1").digest != fingerprinted.digest


@given(st.binary(min_size=32, max_size=32), IDENTITIES, st.binary(min_size=32, max_size=32), IDENTITIES)
def test_a_packed_key_is_two_whole_digests(
    digest: bytes, encoder: EncoderIdentity, other_digest: bytes, other_encoder: EncoderIdentity
) -> None:
    key, other = FeatureKey(digest, encoder), FeatureKey(other_digest, other_encoder)
    assert key.packed == digest + encoder.digest
    assert len(key.packed) == PACKED_KEY_BYTES
    assert (key == other) == (key.packed == other.packed)
    assert (key == other) == (digest == other_digest and encoder == other_encoder)
    assert key == FeatureKey(digest, encoder)
    assert hash(key) == hash(FeatureKey(digest, encoder))


def test_a_key_shows_eight_digits_of_its_digest() -> None:
    assert str(FeatureKey(bytes.fromhex(DIGITS), EncoderIdentity.declared("vit", "2"))) == "00ff00ff… by vit@2"


@given(IDENTITIES, st.integers(8, 64))
def test_fingerprint_suffix_identifies_version(encoder: EncoderIdentity, digits: int) -> None:
    qualified = encoder.version_with(digits)
    assert encoder.is_spelled(qualified)
    assert encoder.is_spelled(f"{encoder.version}~{encoder.fingerprint.hex()[:digits].upper()}")
    assert not encoder.is_spelled(encoder.version_with(7))
    assert not encoder.is_spelled(f"x{qualified}")
    assert without_fingerprint(qualified) == encoder.version
    assert quote(qualified, safe="") == quote(encoder.version, safe="") + qualified[len(encoder.version) :]
    check_names(encoder.name, qualified)


@pytest.mark.parametrize(("name", "version"), [("a b", None), (None, ""), (None, "v" * 65), (None, " ~" + "0" * 8)])
def test_invalid_name_or_version_is_rejected(name: str | None, version: str | None) -> None:
    with pytest.raises(InvalidValue, match="visible ASCII"):
        check_names(name, version)


def test_encoder_is_split_at_the_first_at_sign():
    assert parse_encoder("m@a@b", None) == parse_encoder("m@a@b", "a@b") == parse_encoder("m", "a@b") == ("m", "a@b")
    assert parse_encoder("m@1", "1~0123abcd") == parse_encoder("m@1~0123abcd", "1") == ("m", "1~0123abcd")
    for encoder, version in [("m@1", "2"), ("m@1~0123abcd", "1~ffffffff"), ("m@", None), ("@1", None), ("m@ ", None)]:
        with pytest.raises(InvalidValue):
            parse_encoder(encoder, version)
