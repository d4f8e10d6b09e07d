"""README.md, CHANGELOG.md and docs/: the files that they name are there, and architecture.md has every room."""

from __future__ import annotations

import json
import re
import tomllib
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[1]
PAGES = [ROOT / "README.md", ROOT / "CHANGELOG.md", *sorted((ROOT / "docs").glob("*.md"))]
NAMED = re.compile(r"`((?:client|common|docs|encoder|node|protocol|simulations|tests)/[\w./-]*)`")
ROOM = re.compile(r"`([\w/]+/)`")


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_files_that_a_page_names_are_there(page: Path) -> None:
    assert [name for name in NAMED.findall(page.read_text()) if not (ROOT / name).exists()] == []


def test_the_readme_says_what_each_page_answers() -> None:
    readme = (ROOT / "README.md").read_text()
    assert [page.name for page in PAGES[2:] if f"`docs/{page.name}`" not in readme.partition("## More")[2]] == []


def test_the_architecture_has_every_room_and_the_files_to_begin_with() -> None:
    packages = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["packages"]
    rooms = {package.replace(".", "/").removeprefix("edgecache/") + "/" for package in packages if "." in package}
    named: set[str] = set()
    for line in (ROOT / "docs/architecture.md").read_text().partition("## Where to begin a change")[0].splitlines():
        first, _, last = line.strip("| ").partition(" | ")
        here = ROOM.findall(first) if line.startswith("| `") else []
        named.update(here)
        for file in re.findall(r"`(\w+\.py)`", last) if here else []:
            assert any((ROOT / room / file).is_file() for room in here), (file, here)
    assert named >= rooms


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_files_that_a_page_shows_can_be_read(page: Path) -> None:
    read = {"json": json.loads, "toml": tomllib.loads, "yaml": yaml.safe_load}
    for language, text in re.findall(r"^```(\w+)\n(.*?)^```", page.read_text(), re.M | re.S):
        read.get(language, str)(text)
