"""docs/trust.md: every fault and hostile input has a test, and every test that is named there exists."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
SECTION = "## Fault tests"
ROWS = [
    line.strip("| ").split(" | ")
    for line in (ROOT / "docs/trust.md").read_text().partition(SECTION)[2].splitlines()
    if line.startswith("| ") and "Tests in `tests/`" not in line
]
NAMED = sorted({name for row in ROWS for name in re.findall(r"`([\w/]+\.py::\w+)`", row[-1])})


def test_each_row_names_a_test_or_says_why_not() -> None:
    assert len(ROWS) > 30
    for fault, named in ROWS:
        assert "::" in named or len(named) > 20, fault


@pytest.mark.parametrize("name", NAMED)
def test_referenced_test_exists(name: str) -> None:
    file, _, function = name.partition("::")
    assert re.search(rf"^\s*(async )?def {function}\(", (ROOT / "tests" / file).read_text(), re.MULTILINE), name
