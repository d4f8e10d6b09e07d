"""Tests for text decoding and TOML error hints."""

from __future__ import annotations

from pathlib import Path

import pytest
from edgecache.common.text_files import read_toml
from edgecache.protocol.errors import InvalidValue

TEXT = '# a camera\nname = "Tür vorn"\n[more]\nhours = 0.5\n'


@pytest.mark.parametrize("ending", ["\n", "\r\n", "\r"])
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_toml_is_read_in_any_encoding_and_line_ending(tmp_path: Path, ending: str, encoding: str) -> None:
    path = tmp_path / "node.toml"
    for blank in (" ", "\u00a0"):
        path.write_bytes(TEXT.replace(" ", blank).replace("\n", ending).encode(encoding))
        assert read_toml(path) == {"name": "Tür vorn", "more": {"hours": 0.5}}


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("a = 1\nmemory = 64MiB", r'line 2.*: text needs quotes: memory = "64MiB"'),
        ("name = “camera”", "takes plain quotes only"),
        ("no_mdns = True", "expected no_mdns = true"),
        ("hours = 0,5", r"a decimal point: hours = 0\.5"),
        ("memory: 64", "expected memory = 64"),
        ('data_dir = "C:\\Users"', "a backslash begins an escape"),
        ("a = 1\na = 2", "Cannot overwrite a value"),
        ("#" * (1 << 20) + "#", "more than 1048576 bytes"),
        ("a = " + "[" * 100_000, r"node\.toml"),
    ],
)
def test_syntax_error_suggests_a_fix(tmp_path: Path, text: str, reason: str) -> None:
    path = tmp_path / "node.toml"
    path.write_text(text, encoding="utf-8")
    with pytest.raises(InvalidValue, match=reason):
        read_toml(path)


def test_invalid_encoding_reports_the_line(tmp_path: Path) -> None:
    path = tmp_path / "node.toml"
    path.write_bytes(TEXT.encode("latin-1"))
    with pytest.raises(InvalidValue, match=r"node\.toml, line 2: invalid character encoding; save the file as UTF-8"):
        read_toml(path)
