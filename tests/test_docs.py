"""The documentation refers to files that exist, and architecture.md lists every package."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest
import yaml
from edgecache.compat import parse_toml

ROOT = Path(__file__).parents[1]
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").glob("*.md"))]
NAMED = re.compile(r"`((?:client|common|docs|encoder|node|protocol|simulations|tests)/[\w./-]*)`")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_referenced_files_exist(page: Path) -> None:
    assert [name for name in NAMED.findall(page.read_text()) if not (ROOT / name).exists()] == []


def test_architecture_lists_every_package() -> None:
    packages = parse_toml((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"]
    rows = dict(re.findall(r"^\| `(\w+)/` \|(.*)", (ROOT / "docs/architecture.md").read_text(), re.M))
    for package in packages[1:]:
        _, top, *below = package.split(".")
        assert top in rows
        assert not below or f"`{below[0]}`" in rows[top], package


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_config_examples_parse(page: Path) -> None:
    read = {"json": json.loads, "toml": parse_toml, "yaml": yaml.safe_load}
    for language, text in re.findall(r"^```(\w+)\n(.*?)^```", page.read_text(), re.M | re.S):
        read.get(language, str)(text)
