"""Normalization, validation and hashing of user-defined keys."""

from __future__ import annotations

import unicodedata
from hashlib import sha256

import pytest
from edgecache.protocol.errors import InvalidValue
from edgecache.protocol.keys import digest_of, parse_digest
from edgecache.protocol.names import NAME_CHARS_MAX

SHELF = "name:shelf-17/2026-12-17"


def test_names_have_distinct_digests() -> None:
    digest = parse_digest(SHELF)
    assert digest == sha256(b"edgecache name\0shelf-17/2026-12-17").digest()
    assert digest != digest_of(b"shelf-17/2026-12-17")
    assert digest != parse_digest("name:Shelf-17/2026-12-17")


def test_names_are_unicode_normalized() -> None:
    forms = [unicodedata.normalize(form, "name:Käseregal é") for form in ("NFC", "NFD")]
    assert forms[0] != forms[1]
    assert parse_digest(forms[0]) == parse_digest(forms[1]) != parse_digest("name:Kaseregal e")


@pytest.mark.parametrize(
    "name", ["x", "棚 17", "a" * NAME_CHARS_MAX, "e\u0301" * NAME_CHARS_MAX, "00ff" * 16, "name:x"]
)
def test_short_printable_names_are_accepted(name: str) -> None:
    assert len(parse_digest(f"name:{name}")) == 32


@pytest.mark.parametrize(
    "name", ["", " ", " a", "a ", "a  b", "a\tb", "a\n", "a\0", "\u200bhidden", "\ud800", "a" * (NAME_CHARS_MAX + 1)]
)
def test_invalid_name_error_states_limit(name: str) -> None:
    with pytest.raises(InvalidValue, match=f"expected 1 to {NAME_CHARS_MAX} printable characters after name:"):
        parse_digest(f"name:{name}")
