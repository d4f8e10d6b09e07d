"""Every row of FAULTS.md names a test, and every test that it names exists."""

import re
from pathlib import Path

TESTS = Path(__file__).parent
ROWS = [
    line.strip("| ").split(" | ")
    for line in (TESTS / "FAULTS.md").read_text().splitlines()
    if line.startswith("| ") and "Tests in `tests/`" not in line
]


def test_each_row_names_a_test_or_says_why_not():
    assert len(ROWS) > 30
    for fault, named in ROWS:
        assert "::" in named or len(named) > 20, fault


def test_referenced_tests_exist():
    named = {match for row in ROWS for match in re.findall(r"`([\w/]+\.py)::(\w+)`", row[-1])}
    assert len(named) > 100
    assert [(file, name) for file, name in sorted(named) if f"def {name}(" not in (TESTS / file).read_text()] == []
