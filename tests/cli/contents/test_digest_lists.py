"""Tests for extracting digests from text."""

from __future__ import annotations

import pytest
from edgecache.cli.contents.digests import find_digests, parse_digest_list
from edgecache.common.text_files import decode_text

A, B = "a1" * 32, "b2" * 32


@pytest.mark.parametrize(
    ("line", "digests"),
    [
        (A, [A]),
        (f"  {A.upper()}\t\r\n", [A.upper()]),
        (f"sha256:{A}", [f"sha256:{A}"]),
        (f"\ufeff{A}", [A]),
        (f'"{A}";"photo.jpg"', [A]),
        (f"photo.jpg,{A}", [A]),
        (f"{A}, {B}", [A, B]),
        (f"{A}  photo.jpg", [A]),
        (f"{A} *photo.jpg", [A]),
        (f"{A}  {B}", [A]),  # sha256sum of a file that is named after another digest
        (f"\\{A}  two\\nlines.jpg", [A]),
        (f"SHA256 (photo.jpg) = {A}", [A]),
        (f"SHA256 ({B}) = {A}", [A]),
        (f"SHA2-256(photo.jpg)= {A}", [A]),
        (f"SHA256          {A.upper()}       C:\\photos\\{B}", [A.upper()]),
        (f"sha256:{A}  photo.jpg  64×192 from encoder of camera-1 by edgecache/tiny@1", [f"sha256:{A}"]),
        ("name:shelf 17/2026-12-17", ["name:shelf 17/2026-12-17"]),
        ("name:shelf 17  yes", ["name:shelf 17"]),  # what `edgecache has` prints
        (f"name:{A}\t{B}", [f"name:{A}"]),
        ("name:", []),
        (f"cache/{A}.jpg", []),
        (A[:-1], []),
        (A + "0", []),
        ("photo.jpg", []),
        ("", []),
    ],
)
def test_digests_are_found_but_file_names_are_ignored(line: str, digests: list[str]) -> None:
    assert find_digests(line) == digests


@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_list_is_parsed_in_any_encoding_and_line_ending(ending: str, encoding: str) -> None:
    lines = ["digest,name", "", f"{A},one.jpg", "# a remark", "-----", f"{B},two.jpg", "", ""]
    assert list(parse_digest_list(decode_text(ending.join(lines).encode(encoding), "list"))) == [(A, True), (B, True)]


def test_malformed_digest_is_not_mistaken_for_a_heading() -> None:
    assert list(parse_digest_list(f"{A[:-1]}\nsha256:12\n{B}\nhash\n")) == [
        (A[:-1], False),
        ("sha256:12", False),
        (B, True),
        ("hash", False),
    ]


def test_undecodable_bytes_are_preserved_as_in_file_names() -> None:
    assert decode_text(b"caf\xe9", "list") == "caf\udce9"


@pytest.mark.parametrize("count", [1, 2, 3, 50])
def test_lines_may_end_with_nul(count: int) -> None:
    text = decode_text(f"{A}  one.jpg\0{B}  two.jpg\0".encode() * count, "list")
    assert list(parse_digest_list(text)) == [(A, True), (B, True)] * count
