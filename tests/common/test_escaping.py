import os
import sys
import unicodedata

import pytest
from edgecache.common.escaping import csv_cell, echo, escape_controls


def test_no_control_character_or_surrogate_survives():
    escaped = escape_controls("".join(map(chr, range(0x10000))))
    assert not {"Cc", "Cs", "Zl", "Zp"} & set(map(unicodedata.category, escaped))


def test_ordinary_text_is_unchanged():
    assert escape_controls("Küche 厨房 C:\\photos") == "Küche 厨房 C:\\photos"


def test_undecodable_file_name_shows_its_bytes():
    assert escape_controls(os.fsdecode(b"caf\xe9.jpg")) == "caf\\xe9.jpg"


def test_echo_keeps_only_newlines(capsys):
    echo("a\x1b[2J\r\nb\u202e", file=sys.stderr)
    assert capsys.readouterr().err == "a\\x1b[2J\\x0d\nb\\u202e\n"


@pytest.mark.parametrize("name", ["=1+1", "+1", "-A1", "@SUM(A1)", "  =1", "\uff1d1"])
def test_formula_becomes_text(name):
    assert csv_cell(name) == f"'{name}"


def test_other_cells_keep_their_value():
    assert [csv_cell(value) for value in ("cam-1", -1.5, None, "", "\t=1")] == ["cam-1", -1.5, None, "", "\\x09=1"]
